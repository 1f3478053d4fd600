---
# Hosts outside --limit count too, because a rebuilt first host must never create a second cluster.
- name: Look for a configuration on every host of the inventory
  ansible.builtin.command:
    argv: [find, /etc, -maxdepth, "2", -regextype, egrep, -regex, '/etc/primacy/(primacy|witness|router)\.yml']
  delegate_to: "{{ item }}"
  loop: "{{ primacy_all_hosts }}"
  ignore_unreachable: true
  # Otherwise, an unreachable host would still end the play.
  any_errors_fatal: false
  register: primacy_survey
  changed_when: false
  when: inventory_hostname == ansible_play_batch[0]

- name: Sort the hosts
  ansible.builtin.set_fact:
    primacy_empty: "{{ responses | rejectattr('stdout') | map(attribute='item') | list }}"
    primacy_existing: "{{ responses | selectattr('stdout', 'search', 'primacy.yml') | map(attribute='item') | select('in', primacy_hosts.member) | list }}"
  vars:
    responses: "{{ hostvars[ansible_play_batch[0]].primacy_survey.results | selectattr('rc', 'defined') | selectattr('rc', 'eq', 0) | list }}"

- name: Refuse to create a cluster if one may exist
  ansible.builtin.assert:
    that: primacy_existing | length > 0 or (others | length == 0 and primacy_hosts.member[0] in ansible_play_batch)
    fail_msg: >-
      No member of {{ primacy_cluster }} was found. A new cluster needs {{ primacy_hosts.member[0] }} in the play, and all hosts reachable and empty.
      Unreachable, or part of a cluster: {{ others | join(', ') or 'none' }}
    quiet: true
  vars:
    others: "{{ primacy_all_hosts | difference(primacy_empty) }}"

# Only a finished member can invite. An adopted or restored one would refuse the options of the next task.
- name: Test whether the only member is set up
  ansible.builtin.command:
    argv: [primacy, invite, --address, "{{ primacy_own_address }}"]
  register: primacy_probe
  changed_when: false
  failed_when: false
  no_log: true
  when: primacy_existing == [inventory_hostname]

- name: Create the cluster, or finish an interrupted creation
  ansible.builtin.command:
    argv: "{{ command + primacy_site_options + primacy_name_options + primacy_init_options }}"
  vars:
    command: [primacy, init, "{{ primacy_cluster }}", --tune, --address, "{{ primacy_own_address }}", --clients, "{{ primacy_clients | join(',') }}"]
  register: primacy_init
  changed_when: "'Nothing changed.' not in primacy_init.stdout_lines"
  when:
    - inventory_hostname == primacy_hosts.member[0]
    - primacy_probe.rc | default(1) != 0
    - primacy_all_hosts | difference(primacy_empty + [inventory_hostname]) | length == 0
