# A router: applications connect to its port 5000, or for reading to 5001.
#
#     install -g primacy -m 640 /usr/share/primacy/router.sample.yml /etc/primacy/router.yml
#     systemctl enable --now primacy-router
router:
  members: [10.0.0.11:8008, 10.0.0.12:8008, 10.0.0.13:8008]
  # A transaction whose server is lost gets the error 40001, and its connection stays.
  lost_transaction: error
ctl:
  # restapi.router_password of the agents, which permits nothing but routing.
  authentication: {username: router, password: CHANGE-ME-for-routers}
  # If the agents use HTTPS, and if they verify clients:
  # cacert: /etc/primacy/ca.pem
  # certfile: /etc/primacy/host.pem
postgresql:
  authentication:
    # docs/operate/router.md says how to create this role.
    router:
      username: router
      password: CHANGE-ME
