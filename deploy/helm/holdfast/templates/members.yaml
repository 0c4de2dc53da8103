{{- /*
The Raft log, not cluster.yml, defines the members of the cluster. This Job adds each node of cluster.yml that is not yet a member, one at a
time, while the cluster serves. It never removes a member: the operator does that before scaling down.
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
