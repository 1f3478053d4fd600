---
- name: Run a PostgreSQL cluster with Primacy
  hosts: primacy_members:primacy_witnesses:primacy_routers
  become: true
  gather_facts: false
  roles:
    - primacy
