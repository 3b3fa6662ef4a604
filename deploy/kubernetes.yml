# A StatefulSet of three nodes, each with its own volume. docs/guides/operations/deploy.md shows how to use it.
#
#   kubectl create secret generic my-service --from-literal=token="$(clusterkit token generate)"
#   kubectl apply -f deploy/kubernetes.yml
apiVersion: v1
kind: Service
metadata:
  name: my-service
  labels: { app: my-service }
spec:
  selector: { app: my-service }
  ports:
    - { name: service, port: 80, targetPort: service }
---
apiVersion: v1
kind: Service
metadata:
  name: my-service-nodes
  labels: { app: my-service }
spec:
  clusterIP: None
  # Nodes find each other by name before they are ready.
  publishNotReadyAddresses: true
  selector: { app: my-service }
  ports:
    - { name: cluster, port: 7300 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: my-service
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: my-service }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: my-service
spec:
  serviceName: my-service-nodes
  replicas: 3
  # The nodes start together and agree which one bootstraps the cluster. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: my-service }
  template:
    metadata:
      labels: { app: my-service }
    spec:
      # Long enough for `preStop` to copy all data of one pod. A pod that needs less ends sooner.
      terminationGracePeriodSeconds: 1800
      # Otherwise each Service in the namespace sets variables such as HTTP_PORT or KV_PORT.
      enableServiceLinks: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: my-service }
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: my-service }
      containers:
        - name: my-service
          image: REGISTRY/my-service:1
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          env:
            - name: NODE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            # Kubernetes 1.35 and later copy this label from the pod's machine. Without it, the node has no zone.
            - name: ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - { name: ADVERTISE_ADDR, value: "$(NODE_ID).my-service-nodes.$(NAMESPACE).svc:7300" }
            - { name: JOIN_ADDR, value: "my-service-nodes:7300" }
            - { name: EXPECT, value: "3" }
            - { name: PORT, value: "7301" }
            - name: TOKEN
              valueFrom: { secretKeyRef: { name: my-service, key: token } }
          ports:
            - { name: cluster, containerPort: 7300 }
            - { name: service, containerPort: 7301 }
          lifecycle:
            preStop:
              # Waits until the cluster can spare this node, and moves its data away in a scale-in.
              exec: { command: [/clusterkit, prestop] }
          # Liveness, not readiness: a node that waits for the others must not be restarted.
          startupProbe:
            httpGet: { path: /v1/live, port: cluster, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /v1/live, port: cluster, scheme: HTTPS }
            periodSeconds: 10
            # An unresponsive process cannot prepare its stop, so do not wait for it.
            terminationGracePeriodSeconds: 10
          readinessProbe:
            httpGet: { path: "/v1/ready?synced=true", port: cluster, scheme: HTTPS }
            periodSeconds: 2
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
