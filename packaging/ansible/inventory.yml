---
# Three members in two availability zones. The application's host, in a third zone, has a router and a witness.
all:
  vars:
    primacy_cluster: shop
    primacy_clients: [10.0.0.0/24]
    primacy_pgbackrest_conf: |
      [global]
      repo1-path=/srv/backups
      repo1-retention-full-type=time
      repo1-retention-full=14
  children:
    primacy_members:
      hosts:
        pg1: {ansible_host: 10.0.0.11, primacy_site: a}
        pg2: {ansible_host: 10.0.0.12, primacy_site: b}
        pg3: {ansible_host: 10.0.0.13, primacy_site: b}
    primacy_witnesses:
      hosts:
        app: {ansible_host: 10.0.0.20, primacy_site: c}
    primacy_routers:
      hosts:
        app:
