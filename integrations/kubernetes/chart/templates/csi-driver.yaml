apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.driverName }}
  labels: {{- include "luna.labels" . | nindent 4 }}
spec:
  attachRequired: false
  # The node plugin must know the pod to refuse a second writer.
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
