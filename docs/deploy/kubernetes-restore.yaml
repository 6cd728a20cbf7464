# A new volume for server 1 of kubernetes.yaml, and an idle pod that can restore a backup into it.
# docs/operations/kubernetes.md has the commands.
apiVersion: v1
kind: PersistentVolumeClaim
# The StatefulSet takes the volume over by this name.
metadata: {name: data-raft-1, labels: {app: raft}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 4Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: raft-restore}
spec:
  enableServiceLinks: false
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: raft
      image: registry.example/raft:0.6.0
      command: [sleep, infinity]
      env:
        - {name: RAFT_PEERS, value: "1=raft-1.raft-peers:8001,2=raft-2.raft-peers:8001,3=raft-3.raft-peers:8001"}
        - {name: RAFT_LISTEN, value: "0.0.0.0:8001"}
        - {name: RAFT_TLS, value: "/tls/server-1.pem"}
      resources: {limits: {memory: 1Gi}}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: data, mountPath: /data}, {name: tls, mountPath: /tls}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-raft-1}}
    - {name: tls, secret: {secretName: raft-tls}}
