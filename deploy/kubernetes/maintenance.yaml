# A pod for commands on the files of a stopped node, such as `coterie recover`. See docs/reference/platforms.md.
# For a node other than coterie-0, change the name of the claim.
apiVersion: v1
kind: Pod
metadata:
  name: coterie-maintenance
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: shell
      image: coterie
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
      workingDir: /scratch
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: scratch, mountPath: /scratch}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-coterie-0}
    # For peers.json and the copy that `recover` makes. Kubernetes deletes it with the pod.
    - name: scratch
      emptyDir: {}
