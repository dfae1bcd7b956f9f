# A cluster of three nodes: kubectl apply --filename coracle.yaml
# Nodes and clients connect without TLS here, so every program that reaches the pods can read the traffic. docs/operations/maintenance.md has the steps for TLS.

# Names of the pods. Their IP addresses change, and their names do not.
apiVersion: v1
kind: Service
metadata:
  name: coracle-nodes
  labels: &labels
    app.kubernetes.io/name: coracle
spec:
  clusterIP: None
  # The nodes of a new cluster have to find each other before they are ready.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - name: peers
      port: 9490
    - name: clients
      port: 9590
    # The dashboard and the metrics of each pod.
    - name: http
      port: 9790
---
# Address for clients: any node that is ready.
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
# Maintenance of machines stops one node at a time, so that a majority remains.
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
  # All nodes of a new cluster have to start together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      # Kubernetes would add variables that begin with CORACLE_, as those of the options do.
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
          # The first three pods bootstrap the cluster. Later ones join it, and so does a pod that has lost its volume.
          command:
            - /bin/sh
            - -c
            - |
              number=${HOSTNAME##*-}
              host() { echo "coracle-$1.coracle-nodes"; }
              peer() { echo "/dns/$(host "$1")/tcp/9490"; }
              # The exit code 77 means that a cluster with users has rejected this command.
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
          # A node that waits for others is alive, but not ready. The probes need neither a login nor TLS.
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
