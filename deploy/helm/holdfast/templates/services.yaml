# The nodes by name, for each other and for clients that list them all. Also those that are not ready: they must meet to become so.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "holdfast.fullname" . }}-nodes
  labels: {{- include "holdfast.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "holdfast.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 7601, targetPort: http}
    - {name: raft, port: 7701, targetPort: raft}
    {{- if (.Values.redis).enabled }}
    - {name: redis, port: 7801, targetPort: redis}
    {{- end }}
---
# One address for callers that want one: any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "holdfast.fullname" . }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
spec:
  selector: {{- include "holdfast.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 7601, targetPort: http}
    {{- if (.Values.redis).enabled }}
    - {name: redis, port: 7801, targetPort: redis}
    {{- end }}
