# The tutorial's shop: three identical replicas, and clients that scale with the load. docs/operate/deployment.md has the commands.
# It needs the secret `shop`, with the key `secret`.
apiVersion: v1
kind: Service
metadata:
  name: shop-replicas
spec:
  # Headless: the name has the address of each replica. That includes those that aren't ready, because replicas must find each other
  # before they can become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: shop, role: replica}
  # A mesh such as Istio would guess plain HTTP from a port's name. These ports have TLS of their own.
  ports:
    - {name: raft, port: 9520, protocol: TCP, appProtocol: tcp}
    - {name: gossip, port: 7946, protocol: TCP, appProtocol: tcp}
    - {name: gossip-udp, port: 7946, protocol: UDP}
    - {name: management, port: 17946, protocol: TCP, appProtocol: tcp}
    - {name: tcp-grpc, port: 17947, protocol: TCP, appProtocol: tcp}
    - {name: clients, port: 17948, protocol: TCP, appProtocol: tcp}
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  # For customers. Replicas and clients run the same application.
  selector: {app: shop}
  ports:
    - {name: http, port: 80, targetPort: http, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-replicas
spec:
  # Drain one replica at a time, so that the other two keep the quorum.
  maxUnavailable: 1
  selector:
    matchLabels: {app: shop, role: replica}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop-replicas
  replicas: 3
  # Start all pods together: the first one becomes ready only when the others run.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: shop, role: replica}
  template:
    metadata:
      labels: {app: shop, role: replica}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # Two replicas on one machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: shop, role: replica}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shop, role: replica}
      containers:
        - name: shop
          image: shop
          imagePullPolicy: IfNotPresent
          env:
            - {name: COTERIE_HOSTS, value: shop-replicas}
            - {name: COTERIE_SECRET_FILE, value: /secret/secret}
            - {name: COTERIE_DATA, value: /data}
            - {name: COTERIE_PROBE_ADDR, value: ":17949"}
          ports:
            - {name: http, containerPort: 8000, protocol: TCP}
            - {name: probes, containerPort: 17949, protocol: TCP}
          startupProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
            failureThreshold: 150
          # The kubelet has no certificate for the node's other ports.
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
              # Wait until the service no longer sends requests here.
              exec: {command: [sleep, "5"]}
          resources:
            # With all default budgets full, a node needs 1,280 MiB: see docs/operate/sizing.md. The rest is for the shop.
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1792Mi} # with cgroup v2, exceeding it kills all processes of the container, also the node
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secret
          secret: {secretName: shop, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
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
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-clients
spec:
  selector:
    matchLabels: {app: shop, role: client}
  template:
    metadata:
      labels: {app: shop, role: client}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shop
          image: shop
          imagePullPolicy: IfNotPresent
          # Without COTERIE_DATA, these pods are clients. They store nothing and never vote.
          env:
            - {name: COTERIE_HOSTS, value: shop-replicas}
            - {name: COTERIE_SECRET_FILE, value: /secret/secret}
          ports:
            - {name: http, containerPort: 8000, protocol: TCP}
          readinessProbe:
            httpGet: {path: /price, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secret
          secret: {secretName: shop, defaultMode: 0440}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: shop-clients
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: shop-clients}
  minReplicas: 1
  maxReplicas: 20
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}
