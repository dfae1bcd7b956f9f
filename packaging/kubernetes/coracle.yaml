# A three-node cluster: kubectl apply --filename coracle.yaml
# Build the image `coracle` from packaging/container/Containerfile first, and make it available to your cluster.
# TLS is disabled, so anything that can reach the pods can read their traffic. See docs/operations/security.md to enable it.

# Headless service that gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: coracle-nodes
  labels: &labels
    app.kubernetes.io/name: coracle
spec:
  clusterIP: None
  # Nodes must find each other to bootstrap the cluster, before any of them is ready.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - name: peers
      port: 9490
    - name: clients
      port: 9590
    # Per-pod metrics and dashboard.
    - name: http
      port: 9790
---
# Client service, which routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: coracle
  labels: &labels
    app.kubernetes.io/name: coracle
spec:
  selector: *labels
  ports:
    - name: clients
      port: 9590
---
# Evict one pod at a time, so that maintenance never costs the cluster its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coracle
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: coracle
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coracle
  labels: &labels
    app.kubernetes.io/name: coracle
spec:
  serviceName: coracle-nodes
  replicas: 3
  # Bootstrapping needs all nodes to start at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      # Service links would inject CORACLE_* variables, the prefix that the node reads its options from.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
      containers:
        - name: coracle
          image: coracle:latest
          imagePullPolicy: IfNotPresent
          # The first three pods bootstrap the cluster. Later pods join it, as does a pod that has lost its volume.
          command:
            - /bin/sh
            - -c
            - |
              number=${HOSTNAME##*-}
              host() { echo "coracle-$1.coracle-nodes"; }
              peer() { echo "/dns/$(host "$1")/tcp/9490"; }
              # Exit code 77 means that a cluster exists, but requires authentication.
              has_cluster() {
                coracle status --endpoints "$(host 0):9590,$(host 1):9590,$(host 2):9590" >/dev/null 2>&1 || [ $? -eq 77 ]
              }
              if [ "$number" -ge 3 ] || has_cluster; then way=--join; else way=--peers; fi
              exec coracle serve "$(peer "$number")" "$way" "$(peer 0),$(peer 1),$(peer 2)" \
                --bind 0.0.0.0:9490 --api 0.0.0.0:9590 --advertise-api "$(host "$number"):9590" \
                --http 0.0.0.0:9790 --storage file:/var/lib/coracle/coracle-data --insecure
          ports:
            - name: peers
              containerPort: 9490
            - name: clients
              containerPort: 9590
            - name: http
              containerPort: 9790
          # A node that is waiting for its peers is live but not ready. The probes need no authentication or TLS.
          livenessProbe:
            httpGet:
              path: /health/live
              port: http
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /health/ready
              port: http
            periodSeconds: 5
          volumeMounts:
            - name: data
              mountPath: /var/lib/coracle
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
