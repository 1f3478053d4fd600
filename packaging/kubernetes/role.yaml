# The permissions of a cluster's agents.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: primacy
rules:
  # The cluster state is in endpoints with use_endpoints, and otherwise in configmaps. `primacy remove` needs deletecollection.
  - apiGroups: [""]
    resources: [configmaps, endpoints]
    verbs: [create, get, list, patch, watch, deletecollection]
  # The members, and their roles as labels.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, patch, watch]
  # Needed with use_endpoints, because Kubernetes removes endpoints that have no service.
  - apiGroups: [""]
    resources: [services]
    verbs: [create]
