# A cluster of three members, `demo`. Replace the image and the passwords first, then:
#
#     kubectl apply -f packaging/kubernetes
#
# Clients connect to the service `demo-router`, whose sessions survive a change of primary: port 5432, or 5433 for reading. The services
# `demo` and `demo-replicas` lead directly to the members. docs/reference/stores.md describes the settings, and how to remove the cluster.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: demo
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: demo
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: primacy
subjects:
  - kind: ServiceAccount
    name: demo
---
apiVersion: v1
kind: Secret
metadata:
  name: demo
stringData:
  superuser: CHANGE-ME
  replication: CHANGE-ME
  rewind: CHANGE-ME
  restapi: CHANGE-ME
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: demo
data:
  config.yml: |
    scope: demo
    kubernetes:
      use_endpoints: true
      labels: {application: patroni}
      ports: [{name: postgresql, port: 5432}]
    restapi:
      listen: '*:8008'
    bootstrap:
      dcs:
        synchronous_mode: true
        # The primary continues while the API server is down, as long as it reaches all members.
        failsafe_mode: true
        postgresql:
          use_pg_rewind: true
      initdb:
      - data-checksums
      - encoding: UTF8
    postgresql:
      listen: '*:5432'
      data_dir: /var/lib/postgresql/demo
      bin_dir: /usr/lib/postgresql/15/bin
      pg_hba:
      - local all postgres peer
      - host all all all scram-sha-256
      - host replication replicator all scram-sha-256
  router.yml: |
    scope: demo
    router:
      members: ['demo-0.demo-members:8008', 'demo-1.demo-members:8008', 'demo-2.demo-members:8008']
      lost_transaction: error
---
# The agents write the primary's address into the Endpoints of this service, so it has no selector.
apiVersion: v1
kind: Service
metadata:
  name: demo
  labels: {application: patroni, cluster-name: demo}
spec:
  ports:
    - name: postgresql
      port: 5432
---
apiVersion: v1
kind: Service
metadata:
  name: demo-replicas
  labels: {application: patroni, cluster-name: demo}
spec:
  selector: {application: patroni, cluster-name: demo, role: replica}
  ports:
    - name: postgresql
      port: 5432
---
# Gives the members their host names.
apiVersion: v1
kind: Service
metadata:
  name: demo-members
  labels: {application: patroni, cluster-name: demo}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: patroni, cluster-name: demo}
---
# Draining nodes stops one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: demo
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {application: patroni, cluster-name: demo}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: demo
  labels: {application: patroni, cluster-name: demo}
spec:
  replicas: 3
  serviceName: demo-members
  podManagementPolicy: Parallel
  selector:
    matchLabels: {application: patroni, cluster-name: demo}
  template:
    metadata:
      labels: {application: patroni, cluster-name: demo}
    spec:
      serviceAccountName: demo
      # Time for PostgreSQL to write a shutdown checkpoint.
      terminationGracePeriodSeconds: 120
      # Members share a node only if there are too few. Use requiredDuringSchedulingIgnoredDuringExecution to forbid that.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {application: patroni, cluster-name: demo}
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 999
        # A change of all permissions at each start would keep PostgreSQL from starting.
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: primacy
          image: primacy
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          ports:
            - containerPort: 5432
            - containerPort: 8008
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: PATRONI_KUBERNETES_POD_IP, value: $(POD_IP)}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: '$(POD_IP):8008'}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: '$(POD_IP):5432'}
            - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
            - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: superuser}}}
            - {name: PATRONI_REPLICATION_USERNAME, value: replicator}
            - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: replication}}}
            - {name: PATRONI_REWIND_USERNAME, value: rewinder}
            - {name: PATRONI_REWIND_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: rewind}}}
            - {name: PATRONI_RESTAPI_USERNAME, value: primacy}
            - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: restapi}}}
            - {name: PATRONICTL_CONFIG_FILE, value: /etc/patroni/config.yml}
          # Succeeds while the agent works, also while it waits for the API server.
          livenessProbe:
            httpGet: {path: /liveness, port: 8008}
            initialDelaySeconds: 30
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readiness, port: 8008}
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: config, mountPath: /etc/patroni}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: config, configMap: {name: demo}}
        # Parallel queries need more than the 64 MB that a container has by default. The volume counts as memory of the pod.
        - {name: shm, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
apiVersion: v1
kind: Service
metadata:
  name: demo-router
spec:
  selector: {application: primacy-router, cluster-name: demo}
  ports:
    - {name: postgresql, port: 5432, targetPort: 5000}
    - {name: read, port: 5433, targetPort: 5001}
---
# Sessions end with their router, so its pods should be replaced rarely.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: demo-router
spec:
  replicas: 2
  selector:
    matchLabels: {application: primacy-router, cluster-name: demo}
  template:
    metadata:
      labels: {application: primacy-router, cluster-name: demo}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: router
          image: primacy
          command: [primacy, router, /etc/patroni/router.yml]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          ports:
            - containerPort: 5000
            - containerPort: 5001
            - containerPort: 8009
          env:
            - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
            - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: superuser}}}
            - {name: PATRONI_RESTAPI_USERNAME, value: primacy}
            - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: demo, key: restapi}}}
          readinessProbe:
            httpGet: {path: /readiness, port: 8009}
          volumeMounts:
            - {name: config, mountPath: /etc/patroni}
      volumes:
        - {name: config, configMap: {name: demo}}
