{{- /*
The guards of an upgrade. What can be seen while rendering is refused here. The Jobs, whose programs are in hooks/, also cover a
rollback, and tools that render without a cluster.
*/}}
{{- $name := include "holdfast.fullname" . }}
{{- $mode := include "holdfast.mode" . }}
{{- $replicas := int .Values.replicas }}
{{- $before := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "cluster.yml" "" | fromYaml }}
{{- $stateful := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $count := len ($before.nodes | default list) | default (dig "spec" "replicas" 0 $stateful) | int }}
{{- /* A restored cluster takes its members from cluster.yml. */}}
{{- $restores := and (eq $mode "restore") (gt (int .Values.settings.incarnation) (int $before.incarnation)) }}
{{- $shrinks := and (lt $replicas $count) (not $restores) }}
{{- /* A node that was removed from the cluster is not ready. */}}
{{- $surplusServes := and (not .Values.probes.tcp) (gt (dig "status" "readyReplicas" 0 $stateful | int) $replicas) }}
{{- if and $shrinks (or $surplusServes (ne $mode "serve")) }}
{{- fail (printf "replicas is %d, but the cluster has %d nodes: write `replicas: %d` in your values file. To shrink the cluster, first run `holdfast members remove` for each surplus node, and wait until its pod is not ready (docs/operations/deployment.md)" $replicas $count $count) }}
{{- end }}

{{- if eq $mode "serve" }}
{{- $pods := list }}
{{- range until $replicas }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
{{- $check := dict "name" "voters" "hook" "pre-upgrade,pre-rollback" "program" "check_voters" "args" $pods "retries" 0 "callsNodes" true "env" (list (dict "name" "SHRINKS" "value" (toString $shrinks))) }}
{{- $roll := dict "name" "rollout" "program" "roll_pods" "args" (list $name) "retries" 6 "account" (printf "%s-rollout" $name) }}
{{- /*
The rollout is no hook, because a hook that times out in a rollback leaves the release pending, which blocks all upgrades. Helm waits only
for hooks, so a second Job watches the rollout of an upgrade.
*/}}
{{- $wait := merge (dict "name" "wait" "hook" "post-upgrade" "args" (list $name "--watch")) $roll }}
{{- range list $check $roll $wait }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "holdfast.jobName" (list $ .name (toJson (list $.Values $.Chart.Version $.Release.Revision))) }}
  labels: {{- include "holdfast.labels" $ | nindent 4 }}
  {{- if .hook }}
  annotations:
    helm.sh/hook: {{ .hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
  {{- end }}
spec:
  backoffLimit: {{ .retries }}
  activeDeadlineSeconds: 3600
  {{- if .hook }}
  ttlSecondsAfterFinished: 3600
  {{- end }}
  {{- $_ := set . "command" (list "python" "-c" ($.Files.Get (printf "hooks/%s.py" .program))) }}
  template: {{- include "holdfast.taskPod" (list $ .) | nindent 4 }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $roll.account }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $roll.account }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $roll.account }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $roll.account }}}
subjects: [{kind: ServiceAccount, name: {{ $roll.account }}, namespace: {{ quote .Release.Namespace }}}]
{{- end }}
