# The name of the release names all objects. docs/guides/operations/kubernetes.md shows how to use the chart.

# The application. Without the agent, it is built with deploy/Dockerfile.
image: ""
imagePullSecrets: []

# A StatefulSet gives each pod a volume. The pods of a Deployment have none, and hand their data over when they stop.
kind: StatefulSet
replicas: 3
storage:
  # The volume of each pod. A Deployment requests as much ephemeral storage. To enlarge existing volumes, follow the guide.
  size: 10Gi
  className: ""
autoscaling:
  # An autoscaler then sets the number of pods, from `replicas` up.
  enabled: false
  maxReplicas: 10
  # Only for `helm template`: leaves `replicas` out of the workload, so that applying it does not undo the autoscaler's work.
  # A workload that already has the field needs a step before: see the guide.
  omitReplicas: false

# Variables of the application, which replace those of the chart. For example:
#   CLUSTERKIT_PARTITIONS: 256
#   CLUSTERKIT_PRIMARY_ZONES: [east, west]
#   PASSWORD: { valueFrom: { secretKeyRef: { name: my-secret, key: password } } }
env: {}
# Secrets or ConfigMaps with more variables. These do not replace those of the chart.
envFrom: []
resources:
  requests: { cpu: 500m, memory: 256Mi }
nodeSelector: {}
tolerations: []
podAnnotations: {}

# Long enough to copy all data of the pods that stop together. A pod that needs less ends sooner.
terminationGracePeriodSeconds: 1800
# A rollout goes on when a pod has been ready for so long. The longer, the fewer bad releases reach all pods.
minReadySeconds: 5

# A Secret with the key `token`, and for the agent `api`. Without it, the chart generates one and keeps it.
# Tools that render the chart without a cluster, such as Argo CD, need it.
existingSecret: ""

# Lets the pods read their workload, so that `clusterkit prestop` knows the desired size.
rbac: true

# Leaves runAsUser, runAsGroup and fsGroup out of every securityContext, so that OpenShift assigns them. Otherwise they are 65532.
openshift: false

agent:
  # An image from deploy/agent/Dockerfile. The application then runs behind it, and listens at 127.0.0.1:3000, or at `env.PORT`.
  image: ""
  # With `--hooks`, the application needs the hook `release`. Add `--state` for durable objects, or use `--stateless` instead.
  args: ["--key=segment:1", "--hooks=/clusterkit"]
  # Options of the node, in the same forms as `env`.
  env: {}
  resources:
    requests: { cpu: 100m, memory: 128Mi }

networkPolicy:
  # The cluster's port then admits only the release's own pods, and these peers, such as Prometheus or SDK clients.
  enabled: false
  clusterPortFrom: []

monitoring:
  # A PodMonitor and the alerts, for the Prometheus operator. The nodes then serve their metrics without a token.
  enabled: false
  labels: {}

backup:
  # A CronJob. It and the restore need the Secret RELEASE-backup, whose key `token` has the role `operate`.
  enabled: false
  schedule: "0 3 * * *"
  keep: 14
  # For an application with its own storage, whose backups have only the settings and the custom data.
  clusterOnly: false
  size: 100Gi
  # Otherwise the chart creates the claim RELEASE-backups, and keeps it.
  existingClaim: ""
  # For the pods of backups and restores, for example to keep the proxy of a service mesh out.
  podAnnotations: {}

restore:
  # The name of a backup on that volume. A Job restores it, unless the cluster has data.
  backup: ""
