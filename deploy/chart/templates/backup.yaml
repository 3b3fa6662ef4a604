{{- $name := .Release.Name }}
{{- $backup := .Values.backup }}
{{- if and $backup.enabled (not $backup.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: {{ $backup.size }} } }
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
{{- end }}
{{- if $backup.enabled }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- /* The name of a CronJob has at most 52 characters. The hash keeps releases with the same beginning apart. */}}
  name: {{ if le (len $name) 45 }}{{ $name }}{{ else }}{{ trunc 36 $name }}-{{ sha256sum $name | trunc 8 }}{{ end }}-backup
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        {{- $command := list "backup" "/backups" (printf "--keep=%d" (int $backup.keep)) }}
        {{- if $backup.clusterOnly }}{{ $command = append $command "--cluster-only" }}{{ end }}
        {{- include "clusterkit.backupPod" (dict "root" . "command" $command) | nindent 8 }}
{{- end }}
{{- with .Values.restore.backup }}
{{- $pod := include "clusterkit.backupPod" (dict "root" $ "command" (list "restore" (printf "/backups/%s" (trim . | trimPrefix "/backups/")))) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # The pod of a Job cannot change, so another pod needs another name.
  name: {{ trunc 46 $name }}-restore-{{ sha256sum $pod | trunc 8 }}
  labels: { restores: {{ $name }} }
spec:
  # A further attempt continues an interrupted one.
  backoffLimit: 4
  template: {{- nindent 4 $pod }}
{{- end }}
