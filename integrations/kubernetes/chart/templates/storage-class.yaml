{{- $class := .Values.storageClass -}}
{{- range $name := include "luna.classes" . | fromJsonArray }}
{{- $isMain := eq $name $class.name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $name }}
  labels: {{- include "luna.labels" $ | nindent 4 }}
  {{- if and $isMain $class.default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
provisioner: {{ quote $.Values.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy }}
volumeBindingMode: Immediate
parameters:
  writers: {{ ternary $class.writers "many" $isMain | quote }}
  {{- with $class.volume }}
  volume: {{ quote . }}
  {{- end }}
  {{- /* Without int64, Helm would write a million as 1e+06. */}}
  {{- with int64 $class.iops }}
  iops: {{ quote . }}
  {{- end }}
  {{- with int64 $class.mibs }}
  mibs: {{ quote . }}
  {{- end }}
  {{- if $class.bypassWrites }}
  bypassWrites: "true"
  {{- end }}
{{- end }}
