# The rules with which tests/project/tools/test_openapi.py lints openapi.yaml. Every finding is an error.
extends: [recommended-strict]
telemetry: "off"
rules:
  no-path-trailing-slash: "off"  # the console is served at /ui/
  operation-2xx-response: "off"  # redirects and the WebSocket handshake have none
  operation-4xx-response: "off"  # redirects and health checks have none
  no-unused-components: "off"    # the data of a server-sent event is a string, which cannot refer to its schema
