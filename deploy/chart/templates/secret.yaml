{{- if not .Values.existingSecret }}
{{- $known := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  # The volumes outlast the release, and their cluster knows only this token.
  annotations: { helm.sh/resource-policy: keep }
data:
  token: {{ $known.token | default (include "clusterkit.newToken" . | b64enc) }}
  api: {{ $known.api | default (randAlphaNum 32 | b64enc) }}
{{- end }}
