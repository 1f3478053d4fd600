---
# Sets primacy_leader to one of primacy_candidates. The leader key may still name a host that was wiped.
- name: Wait until a member of the inventory leads
  ansible.builtin.command:
    argv: [primacy, dsn, "{{ primacy_cluster }}"]
  delegate_to: "{{ primacy_candidates[0] }}"
  register: primacy_dsn
  changed_when: false
  until: primacy_dsn.stdout.split(' ')[0] in primacy_candidate_by_dsn
  retries: 20
  delay: 3
  when: inventory_hostname == ansible_play_batch[0]

- name: Remember the leader
  ansible.builtin.set_fact:
    primacy_leader: "{{ primacy_candidate_by_dsn[hostvars[ansible_play_batch[0]].primacy_dsn.stdout.split(' ')[0]] }}"
