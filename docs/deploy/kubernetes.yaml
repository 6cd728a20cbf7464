# Three servers with TLS, for Kubernetes 1.28 or later. docs/operations/kubernetes.md has the commands that build
# the image and create the Secret and the cluster.
apiVersion: v1
kind: Service
metadata: {name: raft-peers}
spec:
  clusterIP: None
  # The servers must reach each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: raft}
  ports: [{name: raft, port: 8001}]
---
apiVersion: v1
kind: Service
metadata: {name: raft}
spec:
  selector: {app: raft}
  ports: [{name: raft, port: 8001}, {name: etcd, port: 2379}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: raft}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: raft}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: raft}
spec:
  serviceName: raft-peers
  replicas: 3
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: raft}}
  template:
    metadata: {labels: {app: raft}}
    spec:
      # Otherwise a Service named raft-etcd would set RAFT_ETCD_PORT.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # Otherwise a tainted node, such as the control plane, counts as empty and keeps a fourth pod Pending.
          nodeTaintsPolicy: Honor
          # A cordoned node is tainted too. Without this, draining one of three nodes would put two servers on one node.
          minDomains: 3
          labelSelector: {matchLabels: {app: raft}}
      containers:
        - name: raft
          image: registry.example/raft:0.6.0
          ports:
            - {name: raft, containerPort: 8001}
            - {name: etcd, containerPort: 2379}
            - {name: http, containerPort: 9001}
          env:
            - {name: RAFT_ID, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - {name: RAFT_PEERS, value: "1=raft-1.raft-peers:8001,2=raft-2.raft-peers:8001,3=raft-3.raft-peers:8001"}
            - {name: RAFT_JOIN, value: "true"}
            - {name: RAFT_ADVERTISE, value: "raft-$(RAFT_ID).raft-peers:8001"}
            - {name: RAFT_LISTEN, value: "0.0.0.0:8001"}
            - {name: RAFT_HTTP, value: "0.0.0.0:9001"}
            - {name: RAFT_ETCD_PORT, value: "2379"}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # Some etcd clients switch to the URLs of the members, so these must resolve in all namespaces.
            - {name: RAFT_ETCD_ADVERTISE, value: "https://raft.$(NAMESPACE).svc:2379"}
            - {name: RAFT_TLS, value: "/tls/server-$(RAFT_ID).pem"}
          # DNS caches a pod's old address for up to 30 s, so the next pod must not stop before then. Rollouts and
          # evictions both wait for readiness, whereas evictions ignore minReadySeconds.
          readinessProbe: {httpGet: {path: /readyz, port: 9001}, initialDelaySeconds: 35, periodSeconds: 2}
          livenessProbe: {httpGet: {path: /livez, port: 9001}}
          resources:
            # Without a request, a busy node starves the server. A limit on the CPU would pause it.
            requests: {cpu: 500m}
            # The quota of the store is 40 % of this limit.
            limits: {memory: 1Gi}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /data}, {name: tls, mountPath: /tls}]
      volumes: [{name: tls, secret: {secretName: raft-tls}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 4Gi}}}
