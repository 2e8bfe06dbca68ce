{{- $name := printf "%s-controller" (include "luna.name" .) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "luna.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels:
      {{- include "luna.selector" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        {{- include "luna.labels" . | nindent 8 }}
        app.kubernetes.io/component: controller
      annotations:
        kubectl.kubernetes.io/default-container: driver
    spec:
      {{- include "luna.pod" . | nindent 6 }}
      serviceAccountName: {{ quote $name }}
      priorityClassName: {{ quote .Values.controller.priorityClassName }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      containers:
        - name: driver
          {{- include "luna.driver" . | nindent 10 }}
          resources: {{ toJson .Values.controller.resources }}
          args:
            - controller
            {{- include "luna.driverArguments" . | nindent 12 }}
          volumeMounts:
            {{- include "luna.driverMounts" . | nindent 12 }}
        - name: provisioner
          image: {{ quote .Values.sidecars.provisioner }}
          {{- include "luna.sidecar" . | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
            - --extra-create-metadata
            - --default-fstype=ext4
            - --worker-threads=10
          volumeMounts:
            - name: socket
              mountPath: /csi
        - name: resizer
          image: {{ quote .Values.sidecars.resizer }}
          {{- include "luna.sidecar" . | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
            # Claims grow online, so the resizer need not watch all pods.
            - --handle-volume-inuse-error=false
          volumeMounts:
            - name: socket
              mountPath: /csi
        {{- if include "luna.hasSnapshots" . }}
        - name: snapshotter
          image: {{ quote .Values.sidecars.snapshotter }}
          {{- include "luna.sidecar" . | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
            - --extra-create-metadata
          volumeMounts:
            - name: socket
              mountPath: /csi
        {{- end }}
      volumes:
        {{- include "luna.hostVolumes" . | nindent 8 }}
        - name: socket
          emptyDir: {}
