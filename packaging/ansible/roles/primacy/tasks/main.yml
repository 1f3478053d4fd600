---
- name: Install the packages
  ansible.builtin.import_tasks: packages.yml
  tags: [primacy_packages]

- name: Look for the file that pgBackRest prefers
  ansible.builtin.stat:
    path: /etc/pgbackrest/pgbackrest.conf
    get_checksum: false
  register: primacy_preferred_conf

- name: Configure pgBackRest
  ansible.builtin.copy:
    content: "{{ primacy_pgbackrest_conf }}"
    dest: "{{ primacy_preferred_conf.stat.path | default('/etc/pgbackrest.conf') }}"
    owner: postgres
    group: postgres
    mode: "0600"
    # The former file may have the only copy of a passphrase.
    backup: true
  no_log: true
  diff: false
  when: inventory_hostname in primacy_hosts.member and primacy_pgbackrest_conf | length > 0

- name: Set up the cluster
  when: not ansible_check_mode
  any_errors_fatal: true
  block:
    - name: Find the cluster, or create it
      ansible.builtin.import_tasks: cluster.yml

    - name: Find the leader, which writes the invitations
      ansible.builtin.import_tasks: leader.yml
      vars:
        primacy_candidates: "{{ primacy_existing or primacy_hosts.member[:1] }}"

    # An invitation lists the members that exist. After a new one, a second round gives each member the complete list.
    - name: Add the hosts
      ansible.builtin.include_tasks: join.yml
      loop: "{{ ['member'] * (2 if primacy_hosts.member | difference(primacy_existing) else 1) + ['witness', 'router'] }}"
      loop_control:
        loop_var: primacy_role

    - name: Turn notifications on
      ansible.builtin.import_tasks: notify.yml
      when: inventory_hostname in primacy_hosts.member and primacy_notify_command | length > 0

    - name: Find the leader again, because copies can take hours
      ansible.builtin.import_tasks: leader.yml
      vars:
        primacy_candidates: "{{ primacy_existing + primacy_hosts.member | intersect(ansible_play_batch) }}"

    - name: Read the schedule of the restore tests
      ansible.builtin.command: primacy show-config
      delegate_to: "{{ primacy_leader }}"
      register: primacy_settings
      changed_when: false
      no_log: true
      when: inventory_hostname == ansible_play_batch[0] and primacy_pgbackrest_conf | length > 0

    - name: Turn backups on
      ansible.builtin.command:
        argv: [primacy, backup, enable, --daily, "{{ primacy_backup_time }}", --verify, "{{ primacy_restore_test_day or present_day }}"]
      vars:
        present_day: "{{ (primacy_settings.stdout | from_yaml).backup.verify | default('sunday', true) }}"
      delegate_to: "{{ primacy_leader }}"
      register: primacy_backup
      changed_when: "'Nothing changed.' not in primacy_backup.stdout_lines"
      when: inventory_hostname == ansible_play_batch[0] and primacy_pgbackrest_conf | length > 0

    - name: Wait until a failover would work
      ansible.builtin.command: primacy check
      delegate_to: "{{ primacy_leader }}"
      register: primacy_check
      changed_when: false
      # 1 stands for warnings.
      failed_when: primacy_check.rc not in [0, 1]
      until: primacy_check.rc in [0, 1]
      retries: 20
      delay: 3
      when: inventory_hostname == ansible_play_hosts[-1]

    - name: Show the result of the check
      ansible.builtin.debug:
        var: primacy_check.stdout_lines
      when: primacy_check is not skipped
