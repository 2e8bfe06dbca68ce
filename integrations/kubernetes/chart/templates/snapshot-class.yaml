{{- if include "luna.hasSnapshots" . -}}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote .Values.snapshots.className }}
  labels: {{- include "luna.labels" . | nindent 4 }}
  annotations:
    # Each driver has its own default class, so this does not affect other storage.
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: {{ quote .Values.driverName }}
deletionPolicy: {{ .Values.snapshots.deletionPolicy }}
{{- end }}
