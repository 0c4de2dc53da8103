apiVersion: v2
name: holdfast
description: A Holdfast cluster, distributed locks with fencing tokens, as a StatefulSet of three, five or seven nodes.
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.27.0-0"
