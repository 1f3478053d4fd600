---
- name: Write the notification command
  ansible.builtin.blockinfile:
    path: /etc/primacy/primacy.yml
    marker: "# {mark} of the section that Ansible manages"
    block: |
      notify:
        format: {{ primacy_notify_format | to_json }}
        command: {{ primacy_notify_command | to_json(ensure_ascii=false) }}
  register: primacy_notify
  # The command may contain the secret of a webhook.
  no_log: true
  diff: false

# A handler would run after the final check. This command leaves a stopped agent alone.
- name: Reload the agent  # noqa: command-instead-of-module no-handler
  ansible.builtin.command: systemctl try-reload-or-restart primacy
  changed_when: true
  when: primacy_notify is changed
