# The pod of kubernetes-restore.yaml with a temporary volume. It shows that a backup can be restored, while the cluster
# keeps running. docs/operations/kubernetes.md has the commands.
apiVersion: v1
kind: Pod
metadata: {name: raft-rehearsal}
spec:
  enableServiceLinks: false
  automountServiceAccountToken: false
  # A restore refuses to run while it can reach the other servers, so this pod has no name server.
  dnsPolicy: None
  dnsConfig: {nameservers: [127.0.0.1]}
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
    - {name: data, emptyDir: {}}
    - {name: tls, secret: {secretName: raft-tls}}
