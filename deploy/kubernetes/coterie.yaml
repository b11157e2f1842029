# Three nodes: kubectl apply -f deploy/kubernetes/coterie.yaml
# They need the secret `coterie-certs` with certificates and the gossip key. docs/reference/platforms.md shows how to make it.
apiVersion: v1
kind: Service
metadata:
  name: coterie
  labels: {app: coterie}
spec:
  # Headless: each pod gets a name, and _gossip._tcp.coterie is a SRV record of all pods. It includes pods that aren't ready, because
  # nodes must find each other before they can become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: coterie}
  # A mesh such as Istio would guess plain HTTP from a port's name. These ports have TLS of their own.
  ports:
    - {name: raft, port: 9520, protocol: TCP, appProtocol: tcp}
    - {name: gossip, port: 7946, protocol: TCP, appProtocol: tcp}
    - {name: gossip-udp, port: 7946, protocol: UDP}
    - {name: http, port: 17946, protocol: TCP, appProtocol: tcp}
    - {name: tcp-grpc, port: 17947, protocol: TCP, appProtocol: tcp}
---
apiVersion: v1
kind: Service
metadata:
  name: coterie-api
  labels: {app: coterie}
spec:
  # For clients of the management API. Routes to ready pods only.
  selector: {app: coterie}
  ports:
    - {name: http, port: 17946, protocol: TCP, appProtocol: tcp}
    - {name: tcp-grpc, port: 17947, protocol: TCP, appProtocol: tcp}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coterie
spec:
  # Drain one node at a time, so that the other two keep the quorum.
  maxUnavailable: 1
  selector:
    matchLabels: {app: coterie}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coterie
  labels: {app: coterie}
spec:
  serviceName: coterie
  replicas: 3
  # Start all pods together. If all nodes were stopped, the first one becomes ready only when the second one runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: coterie}
  template:
    metadata:
      labels: {app: coterie}
    spec:
      terminationGracePeriodSeconds: 60
      # Kubernetes would set COTERIE_… variables named after the services, which coterie would read as settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: coterie}
      # Spread the nodes over zones. Remove this if the machines have no zone label.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: coterie}
      containers:
        - name: node
          image: coterie
          imagePullPolicy: IfNotPresent
          # The first pod forms the cluster after every pod in COTERIE_JOIN has answered that it knows no cluster. If the first
          # pod loses its volume, it returns to its cluster.
          command: [/bin/sh, -ec]
          args:
            - |
              # The pod's full name, because a restarted pod gets another address.
              export COTERIE_RAFT_ADDR="$(hostname -f):9520"
              if [ "$POD_NAME" = coterie-0 ]; then
                export COTERIE_BOOTSTRAP=true
              fi
              exec coterie run
          env: &env
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: COTERIE_ID, value: $(POD_NAME)}
            - {name: COTERIE_MEM_BIND, value: ":7946"}
            - {name: COTERIE_MGMT_ADDR, value: ":17946"}
            - {name: COTERIE_PROBE_ADDR, value: ":17949"}
            - {name: COTERIE_TLS_ENABLE, value: "true"}
            - {name: COTERIE_TLS_CA, value: /certs/ca.pem}
            - {name: COTERIE_TLS_CERT, value: /certs/$(POD_NAME).pem}
            - {name: COTERIE_TLS_KEY, value: /certs/$(POD_NAME)-key.pem}
            # The command expects this name in every certificate, and nodes expect each other's ids.
            - {name: COTERIE_TLS_SERVER_NAME, value: coterie-api}
            - name: COTERIE_GOSSIP_KEY
              valueFrom: {secretKeyRef: {name: coterie-certs, key: gossip.key}}
            - {name: COTERIE_DISCOVERY, value: dns}
            - {name: COTERIE_DNS_NAMES, value: _gossip._tcp.coterie}
            - {name: COTERIE_JOIN, value: "coterie-0.coterie:7946,coterie-1.coterie:7946,coterie-2.coterie:7946"}
            - {name: COTERIE_DATA, value: /data}
            # The pod's name in PEERS: plain HTTP refuses unknown names.
            - {name: COTERIE_MGMT_HOSTS, value: $(POD_NAME).coterie}
            - {name: PEERS, value: "coterie-0.coterie:17946,coterie-1.coterie:17946,coterie-2.coterie:17946"}
          ports:
            - {name: raft, containerPort: 9520, protocol: TCP}
            - {name: gossip, containerPort: 7946, protocol: TCP}
            - {name: gossip-udp, containerPort: 7946, protocol: UDP}
            - {name: http, containerPort: 17946, protocol: TCP}
            - {name: tcp-grpc, containerPort: 17947, protocol: TCP}
            - {name: probes, containerPort: 17949, protocol: TCP}
          # The kubelet has no certificate for the node's other ports.
          startupProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              # Wait until the services no longer send requests here. On SIGTERM, the node then hands over leadership.
              exec: {command: [sleep, "5"]}
          resources:
            # With all default budgets full, a node needs 1,280 MiB: see docs/operate/sizing.md. The rest is for the handler.
            requests: {cpu: 250m, memory: 768Mi}
            limits: {memory: 1536Mi}
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - &certs {name: certs, mountPath: /certs, readOnly: true}
        # Joins this pod's node to the quorum. For a voter, the command returns at once.
        - name: join
          image: coterie
          imagePullPolicy: IfNotPresent
          command: [/bin/sh, -ec]
          args:
            - |
              trap 'exit 0' TERM
              export COTERIE_RAFT_ADDR="$(hostname -f):9520"
              coterie join --addr "$PEERS" --wait 1h &
              wait $!
              sleep infinity &
              wait $!
          env: *env
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          securityContext: *locked
          volumeMounts: [*certs]
      volumes:
        - name: certs
          secret: {secretName: coterie-certs, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            # Full default limits take about 10 GiB, and a backup or a snapshot as much again. Raise it with COTERIE_BACKLOG_SIZE.
            # Waiting tasks and results are on disk. See "Memory and disk" in docs/reference/limits.md.
            storage: 24Gi
