{{- $name := printf "%s-node" (include "luna.name" .) -}}
{{ include "luna.account" (dict "name" $name "root" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $name }}
  labels: {{- include "luna.labels" . | nindent 4 }}
rules:
  # The owner and the labels of a pod tell whether it may write to a claim that is in use.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
