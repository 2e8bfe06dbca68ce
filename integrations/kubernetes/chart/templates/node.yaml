{{- $name := printf "%s-node" (include "luna.name" .) -}}
{{- $kubelet := clean .Values.kubeletDirectory -}}
{{- $socketDirectory := printf "%s/plugins/%s" $kubelet .Values.driverName -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "luna.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "luna.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        {{- include "luna.labels" . | nindent 8 }}
        app.kubernetes.io/component: node
      annotations:
        kubectl.kubernetes.io/default-container: driver
    spec:
      {{- include "luna.pod" . | nindent 6 }}
      serviceAccountName: {{ quote $name }}
      priorityClassName: {{ quote .Values.node.priorityClassName }}
      tolerations: {{ toJson .Values.node.tolerations }}
      containers:
        - name: driver
          {{- include "luna.driver" . | nindent 10 }}
          resources: {{ toJson .Values.node.resources }}
          args:
            - node
            {{- include "luna.driverArguments" . | nindent 12 }}
            - --node-name=$(NODE_NAME)
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          # The default path would create a file in the host's /dev.
          terminationMessagePath: /termination-log
          volumeMounts:
            {{- include "luna.driverMounts" . | nindent 12 }}
            - name: devices
              mountPath: /dev
            - name: kubelet
              mountPath: {{ quote $kubelet }}
              mountPropagation: Bidirectional
        - name: registrar
          image: {{ quote .Values.sidecars.registrar }}
          {{- include "luna.sidecar" . | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            - {{ printf "--kubelet-registration-path=%s/csi.sock" $socketDirectory | quote }}
          volumeMounts:
            - name: socket
              mountPath: /csi
            - name: registration
              mountPath: /registration
      volumes:
        {{- include "luna.hostVolumes" . | nindent 8 }}
        - name: devices
          hostPath:
            path: /dev
            type: Directory
        - name: kubelet
          hostPath:
            path: {{ quote $kubelet }}
            type: Directory
        - name: registration
          hostPath:
            path: {{ printf "%s/plugins_registry" $kubelet | quote }}
            type: Directory
        - name: socket
          hostPath:
            path: {{ quote $socketDirectory }}
            type: DirectoryOrCreate
