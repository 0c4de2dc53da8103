{{- /*
The log of the cluster says which nodes belong to it. This Job adds those of cluster.yml that do not, one after the other, while the others
serve. It has a new name after each change, because Kubernetes does not change a Job. It removes none: that comes before their pods go.
*/}}
{{- define "holdfast.members" -}}
template:
  metadata:
    # Not those of the nodes, so that no caller is sent here.
    labels: {{- include "holdfast.members.selector" . | nindent 6 }}
    annotations: {checksum/config: {{ include "holdfast.config" . | sha256sum }}}
  spec:
    restartPolicy: OnFailure
    automountServiceAccountToken: false
    enableServiceLinks: false
    {{- with .Values.imagePullSecrets }}
    imagePullSecrets: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.nodeSelector }}
    nodeSelector: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.tolerations }}
    tolerations: {{- toYaml . | nindent 6 }}
    {{- end }}
    securityContext: {{- include "holdfast.user" . | nindent 6 }}
    containers:
      - name: members
        {{- include "holdfast.image" . | nindent 8 }}
        args: [members, apply]
        env:
          - {name: HOLDFAST_SECRET_FILE, value: /run/secrets/holdfast/secret}
          {{- if (.Values.members).tokenKey }}
          - {name: HOLDFAST_BEARER_FILE, value: /run/secrets/holdfast/token}
          {{- end }}
          {{- with (.Values.members).env }}{{ toYaml . | nindent 10 }}{{ end }}
        resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 512Mi}}
        {{- include "holdfast.confined" . | nindent 8 }}
        volumeMounts: {{- include "holdfast.mounts" . | nindent 10 }}
    {{- $items := list (dict "key" .Values.secret.key "path" "secret") }}
    {{- with (.Values.members).tokenKey }}{{ $items = append $items (dict "key" . "path" "token") }}{{ end }}
    volumes: {{- include "holdfast.volumes" (dict "root" . "items" $items) | nindent 6 }}
{{- end -}}
{{- if and (eq (include "holdfast.mode" .) "serve") (or (.Values.members).tokenKey .Values.settings.insecure) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* The name becomes a label of the Job's pods, which has at most 63 characters. The hash covers the release's whole name. */}}
  name: {{ include "holdfast.truncate" (list 46 (include "holdfast.fullname" .)) }}-members-{{ include "holdfast.members" . | sha256sum | trunc 8 }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  {{- include "holdfast.members" . | nindent 2 }}
{{- end }}
