# A daily backup of the cluster `my-service`, each in a directory of its own. Nothing deletes old ones.
# docs/guides/operations/deploy.md shows how to use it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: my-service-backups
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 100Gi } }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: my-service-backup
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          # Each attempt is a new pod, and so gets an empty directory.
          restartPolicy: Never
          enableServiceLinks: false
          securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }
          containers:
            - name: backup
              image: REGISTRY/my-service:1
              command: [/clusterkit, backup, /backups/$(POD_NAME)]
              securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
              env:
                - name: POD_NAME
                  valueFrom: { fieldRef: { fieldPath: metadata.name } }
                - { name: CLUSTERKIT_CONNECT, value: "my-service-nodes:7300" }
                - { name: CLUSTERKIT_CLI_TOKEN_FILE, value: /secret/token }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: token, mountPath: /secret, readOnly: true }
          volumes:
            - { name: backups, persistentVolumeClaim: { claimName: my-service-backups } }
            - { name: token, secret: { secretName: my-service-backup } }
