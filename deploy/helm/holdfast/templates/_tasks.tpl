{{/*
Takes (list ROOT TASK CONTENT). Kubernetes does not change a Job, so its name changes with CONTENT. The name becomes a label of the Job's
pods, which has at most 63 characters. The hash covers the release's whole name.
*/}}
{{- define "holdfast.jobName" -}}
{{- $root := first . -}}
{{ include "holdfast.truncate" (list 46 (include "holdfast.fullname" $root)) }}-{{ index . 1 }}-{{ print $root.Release.Name (last .) | sha256sum | trunc 8 }}
{{- end -}}

{{/*
A pod that runs no node. Takes (list ROOT TASK). TASK has the container's `name`, and may have its `command`, `args`, `env`, `image` and
`resources`, and: `callsNodes` for the endpoints and the chart's credentials, `readsConfig` for cluster.yml and the cluster secret,
and `claim` for a volume at /backups.
*/}}
{{- define "holdfast.taskPod" -}}
{{- $root := first . -}}
{{- $task := last . -}}
{{- $values := $root.Values -}}
{{- $env := list -}}
{{- $items := list -}}
{{- if $task.readsConfig -}}
{{- $env = append $env (dict "name" "HOLDFAST_SECRET_FILE" "value" "/run/secrets/holdfast/secret") -}}
{{- $items = append $items (dict "key" $values.secret.key "path" "secret") -}}
{{- else if $task.callsNodes -}}
{{- $env = append $env (dict "name" "HOLDFAST_ENDPOINTS" "value" (include "holdfast.endpoints" $root)) -}}
{{- end -}}
{{- if $task.callsNodes -}}
{{- with ($values.members).tokenKey -}}
{{- $env = append $env (dict "name" "HOLDFAST_BEARER_FILE" "value" "/run/secrets/holdfast/token") -}}
{{- $items = append $items (dict "key" . "path" "token") -}}
{{- end -}}
{{- $env = concat $env (($values.members).env | default list) -}}
{{- end -}}
{{- $files := dict "root" $root "config" $task.readsConfig "items" $items "files" (and $task.callsNodes $values.files | default list) -}}
metadata:
  # These labels differ from those of the nodes, so that the Services send no requests to this pod.
  labels: {{- include "holdfast.members.selector" $root | nindent 4 }}
spec:
  restartPolicy: Never
  {{- if $task.command }}
  # A command replaces the image's init process, and would ignore SIGTERM as PID 1.
  shareProcessNamespace: true
  {{- end }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- range $name, $value := pick $values "imagePullSecrets" "nodeSelector" "tolerations" }}{{ if $value }}
  {{ $name }}: {{ toJson $value }}
  {{- end }}{{ end }}
  securityContext: {{- include "holdfast.user" $root | nindent 4 }}
  containers:
    - {{- pick $task "name" "command" "args" | toYaml | nindent 6 }}
      {{- with $task.image }}
      image: {{ quote . }}
      {{- else }}{{ include "holdfast.image" $root | nindent 6 }}{{ end }}
      {{- with concat $env ($task.env | default list) }}
      env: {{- toYaml . | nindent 8 }}
      {{- end }}
      resources: {{ if hasKey $task "resources" }}{{ toJson $task.resources }}{{ else }}{requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 512Mi}}{{ end }}
      {{- include "holdfast.confined" $root | nindent 6 }}
      volumeMounts: {{- include "holdfast.mounts" $files | nindent 8 }}
        {{- if $task.claim }}
        - {name: backups, mountPath: /backups}
        {{- end }}
  volumes: {{- include "holdfast.volumes" $files | nindent 4 }}
    {{- with $task.claim }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ . }}}}
    {{- end }}
{{- end -}}

{{/* The values of `backup` with their defaults, as YAML. */}}
{{- define "holdfast.backup" -}}
{{ merge (deepCopy (.Values.backup | default dict)) (dict "schedule" "17 */6 * * *" "keep" 8) | toYaml }}
{{- end -}}

{{/* The reason why this release makes no backups, or an empty string if it makes them. */}}
{{- define "holdfast.whyNoBackups" -}}
{{- $hasRights := false -}}
{{- range (.Values.settings.access).identities -}}
{{- $rights := list -}}
{{- range .may }}{{ $rights = concat $rights (.rights | default list) }}{{ end -}}
{{- $hasRights = or $hasRights (and (has "admin" $rights) (has "read" $rights)) -}}
{{- end -}}
{{- $hasCredential := or (.Values.members).tokenKey (regexMatch "HOLDFAST_(CERTIFICATE|BEARER)" (toJson (.Values.members).env)) -}}
{{- if eq (toString (.Values.backup).enabled) "false" -}}
backup.enabled is false
{{- else if and .Values.settings.access (not (and $hasCredential $hasRights)) -}}
{{- $reason := "they need members.tokenKey, with the token of an identity that has the rights admin and read" -}}
{{- if (.Values.backup).pipe }}{{ fail (printf "backup.pipe is set, but no backups can be made: %s" $reason) }}{{ end -}}
{{ $reason }}
{{- end -}}
{{- end -}}
