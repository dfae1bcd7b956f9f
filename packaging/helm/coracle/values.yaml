# Number of voters. Change it with `helm upgrade`, which removes departing members before it deletes their pods.
replicas: 3

image:
  repository: coracle
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of image pull secrets.
  pullSecrets: []

tls:
  # Use mutual TLS between nodes, and TLS on the client ports. Choose this before the first install.
  enabled: true
  # Secrets with the keys ca.crt, tls.crt and tls.key. Defaults: NAME-node, NAME-admin, NAME-backup and NAME-prometheus.
  # A new cluster gets the users admin, backup and prometheus, so those must be the client certificates' common names.
  nodeSecret: ""
  adminSecret: ""
  # An upgrade that finds no NAME-backup keeps using the admin secret for backups.
  backupSecret: ""
  prometheusSecret: ""

redis:
  # Serve Redis clients on port 9690.
  enabled: false
  # standalone, cluster or combined. Default: standalone with a Sentinel port, otherwise combined.
  mode: ""
  # Serve Sentinel clients on port 9890.
  sentinel: false

# Other `coracle serve` options, named as in the config file. For example: {etcd: true, log-format: json}
options: {}

storage:
  size: 10Gi
  # Default: the cluster's default storage class.
  className: ""

# The page cache gets an eighth of the memory request, and clients a quarter, up to 2 GiB.
# options.memory-budget and options.client-memory override that.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

antiAffinity:
  # If false, pods may share a topology domain when there are too few, as in a single-machine test cluster.
  required: true
  topologyKey: kubernetes.io/hostname

nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

serviceMonitor:
  # Needs the Prometheus Operator.
  enabled: false
  interval: 15s
  # Labels that your Prometheus selects ServiceMonitors by.
  labels: {}

prometheusRule:
  # Installs the alert rules for this release. Needs serviceMonitor.enabled.
  enabled: false
  # Labels that your Prometheus selects PrometheusRules by.
  labels: {}

backup:
  # An existing PersistentVolumeClaim for the backup files. Setting it enables the CronJob.
  claimName: ""
  schedule: "0 3 * * *"
  # Number of backups to keep.
  keep: 7

archive:
  # s3://BUCKET/FOLDER. Setting it enables continuous backup.
  url: ""
  # How far into the past a restore must be able to reach. After changing this or the URL, run `coracle archive enable`.
  keep: 7d
  # Secret whose key archive.key comes from `coracle archive keygen`. Default: NAME-archive.
  keySecret: ""
  # Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and optionally AWS_REGION and AWS_ENDPOINT_URL.
  # To use the machine's role instead, set options.archive-discover-credentials.
  credentialsSecret: ""

# Start the pods without their nodes, for `coracle restore`, `recover` and `doctor`. The cluster is down meanwhile.
maintenance: false
