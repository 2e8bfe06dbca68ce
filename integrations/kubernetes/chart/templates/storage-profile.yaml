{{- /*
CDI creates and owns a StorageProfile for each storage class as soon as the class appears, so Helm cannot create one without a conflict.
A job patches CDI's profile instead, and is retried until that exists.
*/ -}}
{{- if include "luna.hasStorageProfile" . -}}
{{- $name := printf "%s-profile" (include "luna.name" .) -}}
{{- $classes := concat (include "luna.classes" . | fromJsonArray) .Values.storageProfile.extraClasses -}}
{{- $classes = default (list .Values.storageClass.name) $classes -}}
{{ include "luna.account" (dict "name" $name "root" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $name }}
  labels: {{- include "luna.labels" . | nindent 4 }}
rules:
  - apiGroups: [cdi.kubevirt.io]
    resources: [storageprofiles]
    resourceNames: {{ toJson $classes }}
    verbs: [get, patch]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "luna.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 4
  template:
    spec:
      {{- include "luna.pod" . | nindent 6 }}
      serviceAccountName: {{ quote $name }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      restartPolicy: Never
      containers:
        - name: kubectl
          image: {{ quote .Values.storageProfile.image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            runAsUser: 65534
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          command: [kubectl]
          args:
            - patch
            - storageprofiles.cdi.kubevirt.io
            {{- range $classes }}
            - {{ quote . }}
            {{- end }}
            - --type=merge
            - --patch
            - |
              spec:
                cloneStrategy: {{ .Values.storageProfile.cloneStrategy }}
                claimPropertySets:
                  - {accessModes: [ReadWriteMany], volumeMode: Block}
                  - {accessModes: [ReadWriteOnce], volumeMode: Block}
                  - {accessModes: [ReadWriteOnce], volumeMode: Filesystem}
{{- end }}
