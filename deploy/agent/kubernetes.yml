# Three pods of an application, each with `clusterkit-agent` as its sidecar. docs/deploy.md shows how to use it.
#
#   kubectl create secret generic my-app --from-literal=token="$(clusterkit token generate)" --from-literal=api="$(openssl rand -hex 16)"
#   kubectl apply -f deploy/agent/kubernetes.yml
apiVersion: v1
kind: Service
metadata:
  name: my-app
  labels: { app: my-app }
spec:
  selector: { app: my-app }
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: v1
kind: Service
metadata:
  name: my-app-nodes
  labels: { app: my-app }
spec:
  clusterIP: None
  # Nodes find each other by name before they are ready.
  publishNotReadyAddresses: true
  selector: { app: my-app }
  ports:
    - { name: cluster, port: 7300 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: my-app
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: my-app }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: my-app
spec:
  serviceName: my-app-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: my-app }
  template:
    metadata:
      labels: { app: my-app }
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }
      # The agent is no init container: Kubernetes would stop that after the application, too late for a handover.
      containers:
        - name: app
          image: REGISTRY/my-app:1
          env:
            # It must listen at 127.0.0.1:3000.
            - { name: PORT, value: "3000" }
            - { name: CLUSTERKIT_AGENT_API, value: "127.0.0.1:7302" }
            - name: CLUSTERKIT_AGENT_TOKEN
              valueFrom: { secretKeyRef: { name: my-app, key: api } }
          lifecycle:
            # Outlasts the agent's `preStop` and its handover. Needs Kubernetes 1.30.
            preStop: { sleep: { seconds: 25 } }
        - name: agent
          image: REGISTRY/clusterkit-agent:1
          args: ["--listen=:7301", "--upstream=3000", "--key=segment:1", "--hooks=/clusterkit"]
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          env:
            - name: NODE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - { name: ADVERTISE_ADDR, value: "$(NODE_ID).my-app-nodes.$(NAMESPACE).svc:7300" }
            - { name: JOIN_ADDR, value: "my-app-nodes:7300" }
            - { name: EXPECT, value: "3" }
            - name: TOKEN
              valueFrom: { secretKeyRef: { name: my-app, key: token } }
            - { name: CLUSTERKIT_AGENT_API, value: "127.0.0.1:7302" }
            - name: CLUSTERKIT_AGENT_TOKEN
              valueFrom: { secretKeyRef: { name: my-app, key: api } }
          ports:
            - { name: cluster, containerPort: 7300 }
            - { name: http, containerPort: 7301 }
          lifecycle:
            preStop:
              # Waits until the cluster can spare this node: the pod before it may still be copying.
              exec: { command: [/clusterkit, may-stop, --reserve, 3m, --wait, --timeout, 20s] }
          readinessProbe:
            httpGet: { path: /v1/ready, port: cluster, scheme: HTTPS }
            periodSeconds: 2
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
