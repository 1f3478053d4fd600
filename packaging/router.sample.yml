# A router: applications connect to its port 5000, or for reading to 5001.
#
#     install -g primacy -m 640 /usr/share/primacy/router.sample.yml /etc/primacy/router.yml
#     systemctl enable --now primacy-router
router:
  members: [10.0.0.11:8008, 10.0.0.12:8008, 10.0.0.13:8008]
  # A transaction whose server is lost gets the error 40001, and its connection stays.
  lost_transaction: error
# If the agents' files have restapi.authentication:
# restapi:
#   authentication: {username: primacy, password: CHANGE-ME}
postgresql:
  authentication:
    # docs/operate/router.md says how to create this role.
    router:
      username: router
      password: CHANGE-ME
