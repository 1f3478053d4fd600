---
- name: Add each {{ primacy_role }}
  when: inventory_hostname in primacy_hosts[primacy_role]
  vars:
    # Without pipelining, Ansible would write the invitation's private keys to a temporary file.
    ansible_pipelining: true
  block:
    - name: Invite the {{ primacy_role }}
      ansible.builtin.command:
        argv: "{{ ['primacy', 'invite', '--address', primacy_own_address] + primacy_name_options + role_options }}"
      vars:
        role_options: "{{ [] if primacy_role == 'member' else ['--' ~ primacy_role] }}"
      delegate_to: "{{ primacy_leader }}"
      throttle: 1
      register: primacy_invitation
      changed_when: false
      failed_when: false
      no_log: true

    - name: Join as a {{ primacy_role }}
      ansible.builtin.command:
        argv: "{{ ['primacy', 'join'] + primacy_site_options }}"
        stdin: "{{ primacy_invitation.stdout }}"
      # Each join may move the votes of the store.
      throttle: 1
      register: primacy_join
      changed_when: "'Nothing changed.' not in primacy_join.stdout_lines"
      failed_when: false
      no_log: true
      when: primacy_invitation.rc == 0

    # no_log hides the errors and warnings of both commands too. Their standard error never contains a key.
    - name: Report on the {{ primacy_role }}
      ansible.builtin.debug:
        msg: "{{ primacy_invitation.stderr_lines + primacy_join.stderr_lines | default([]) }}"
      failed_when: primacy_join.rc | default(1) != 0
      when: primacy_join is changed or primacy_join.rc | default(1) != 0
