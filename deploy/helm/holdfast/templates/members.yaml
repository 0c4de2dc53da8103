{{- /*
The log of the cluster says which nodes belong to it. This Job adds those of cluster.yml that do not, one after the other, while the others
serve. It removes none: that comes before their pods go.
*/}}
{{- if and (eq (include "holdfast.mode" .) "serve") (or (.Values.members).tokenKey .Values.settings.insecure) }}
{{- $pod := include "holdfast.taskPod" (list . (dict "name" "members" "args" (list "members" "apply") "callsNodes" true "readsConfig" true)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "holdfast.jobName" (list . "members" (print $pod (include "holdfast.config" .))) }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  template: {{- $pod | nindent 4 }}
{{- end }}
