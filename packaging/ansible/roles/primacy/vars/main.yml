---
primacy_hosts:
  member: "{{ groups.primacy_members }}"
  witness: "{{ groups.primacy_witnesses | default([]) }}"
  router: "{{ groups.primacy_routers | default([]) }}"
primacy_all_hosts: "{{ primacy_hosts.values() | flatten | unique }}"
primacy_offered_versions: "{{ primacy_servers.stdout | default('') | regex_findall('(?m)^postgresql-([0-9]+) ') | map('int') | list }}"
primacy_site_options: "{{ ['--site', primacy_site] if primacy_site | string else [] }}"
primacy_name_options: "{{ ['--client-name'] | product(primacy_client_names) | flatten }}"
# In a delegated task, a plain ansible_host could be that of the other host.
primacy_own_address: "{{ primacy_address | default(hostvars[inventory_hostname].ansible_host) | default(inventory_hostname) }}"
primacy_candidate_by_dsn: >-
  {%- set hosts = {} -%}
  {%- for host in primacy_candidates -%}
  {%- set address = hostvars[host].primacy_address | default(hostvars[host].ansible_host) | default(host) -%}
  {%- set _ = hosts.update({'host=' ~ address | lower: host}) -%}
  {%- endfor -%}
  {{ hosts }}
