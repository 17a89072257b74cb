{{- with .Values.limits }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "actd.fullname" $ }}-limits
  labels: {{- include "actd.labels" $ | nindent 4 }}
data:
  limits.json: {{ toJson . | quote }}
{{- end }}
