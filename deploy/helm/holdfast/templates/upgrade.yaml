{{- /* Safety checks of an upgrade. The template rejects unsafe values while rendering, and the hooks check the running nodes. */}}
{{- $name := include "holdfast.fullname" . }}
{{- $mode := include "holdfast.mode" . }}
{{- $replicas := int .Values.replicas }}
{{- $before := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "cluster.yml" "" | fromYaml }}
{{- $stateful := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $count := len ($before.nodes | default list) | default (dig "spec" "replicas" 0 $stateful) | int }}
{{- /* A restored cluster takes its members from cluster.yml. */}}
{{- $restores := and (eq $mode "restore") (gt (int .Values.settings.incarnation) (int $before.incarnation)) }}
{{- /* A node that was removed from the cluster is not ready. */}}
{{- $surplusServes := and (not .Values.probes.tcp) (gt (dig "status" "readyReplicas" 0 $stateful | int) $replicas) }}
{{- if and (lt $replicas $count) (not $restores) (or $surplusServes (ne $mode "serve")) }}
{{- fail (printf "replicas is %d, but the cluster has %d nodes: write `replicas: %d` in your values file. To shrink the cluster, first run `holdfast members remove` for each surplus node, and wait until its pod is not ready (docs/operations/kubernetes.md)" $replicas $count $count) }}
{{- end }}

{{- if eq $mode "serve" }}
{{- $pods := list }}
{{- range until $replicas }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
{{- /* A rollback takes no values, and is usually a repair, so its hook accepts a node that is down. */}}
{{- range $change, $repairs := dict "upgrade" (.Values.repair | default false) "rollback" true }}
{{- $env := list (dict "name" "NODES_BEFORE" "value" (toString $count)) (dict "name" "REPAIRS" "value" (toString $repairs)) }}
{{- $pod := include "holdfast.taskPod" (list $ (dict "name" "check" "command" (list "python" "-c" ($.Files.Get "hooks/check_nodes.py")) "args" $pods "callsNodes" true "env" $env)) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "holdfast.jobName" (list $ "check" (print $change $pod)) }}
  labels: {{- include "holdfast.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-{{ $change }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 3600
  ttlSecondsAfterFinished: 3600
  template: {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
