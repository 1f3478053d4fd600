---
- name: Prepare a member
  when: inventory_hostname in primacy_hosts.member
  block:
    - name: Keep Debian from creating a server of its own
      ansible.builtin.lineinfile:
        path: /etc/postgresql-common/createcluster.d/primacy.conf
        line: create_main_cluster = false
        create: true
        mode: "0644"

    - name: Update the lists of packages
      ansible.builtin.apt:
        cache_valid_time: 86400
      changed_when: false

    - name: Find the versions of PostgreSQL that apt offers
      ansible.builtin.command: apt-cache search --names-only ^postgresql-[0-9]+$
      register: primacy_servers
      changed_when: false
      check_mode: false

    - name: Install PostgreSQL and pgBackRest
      ansible.builtin.apt:
        name: ["postgresql-{{ primacy_postgresql_version }}", pgbackrest]
        install_recommends: false

- name: Install Primacy from a file
  when: primacy_package | length > 0
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ primacy_package }}"
        dest: /var/cache/primacy.deb
        mode: "0644"
      register: primacy_copy

    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/primacy.deb
        install_recommends: false
      when: not (ansible_check_mode and primacy_copy is changed)

- name: Install Primacy from a repository
  ansible.builtin.apt:
    name: primacy
    install_recommends: false
    cache_valid_time: 86400
  when: primacy_package | length == 0
