{{/* The prefix of all object names. It leaves room for a suffix within 63 characters. */}}
{{- define "luna.name" -}}
{{ printf "%s-csi" (trimSuffix "-csi" .Release.Name) | trunc 52 | trimAll "-." }}
{{- end }}

{{- define "luna.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "luna.labels" -}}
{{ include "luna.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service | quote }}
{{- end }}

{{/* The storage classes that the chart creates, as a JSON array. */}}
{{- define "luna.classes" -}}
{{- $class := .Values.storageClass }}
{{- $names := list }}
{{- if $class.create }}
{{- $names = append $names $class.name }}
{{- if $class.createShared }}
{{- $names = append $names (printf "%s-shared" $class.name) }}
{{- end }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* The next two templates are empty if the feature is off. */}}
{{- define "luna.hasSnapshots" -}}
{{- $setting := toString .Values.snapshots.enabled }}
{{- $hasApi := .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
{{- if or (eq $setting "true") (and (eq $setting "auto") $hasApi) }}true{{ end }}
{{- end }}

{{- define "luna.hasStorageProfile" -}}
{{- $setting := toString .Values.storageProfile.enabled }}
{{- $hasApi := .Capabilities.APIVersions.Has "cdi.kubevirt.io/v1beta1/StorageProfile" }}
{{- if or (eq $setting "true") (and (eq $setting "auto") $hasApi (or .Values.storageClass.create .Values.storageProfile.extraClasses)) }}true{{ end }}
{{- end }}

{{/* The settings that all pods share. */}}
{{- define "luna.pod" -}}
nodeSelector:
  {{- range $label, $value := .Values.nodeSelector }}
  {{ quote $label }}: {{ quote $value }}
  {{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The settings of the driver's container that the controller and the node plugin share. */}}
{{- define "luna.driver" -}}
{{- $repository := required "image.repository is not set. Push the archive of 'make csi-image' to your registry, and add --set image.repository=REGISTRY/luna-csi" .Values.image.repository }}
{{- if contains ":" (base $repository) }}
{{- fail "image.repository contains a tag or a digest. Move it to image.tag" }}
{{- end -}}
image: {{ printf "%s:%s" $repository (default .Chart.AppVersion .Values.image.tag) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  privileged: true
  readOnlyRootFilesystem: true
{{- end }}

{{- define "luna.driverArguments" -}}
- --endpoint=unix:///csi/csi.sock
- {{ printf "--mounts=%s" (clean .Values.mountsDirectory) | quote }}
- {{ printf "--directory=%s" .Values.directory | quote }}
- {{ printf "--driver-name=%s" .Values.driverName | quote }}
{{- end }}

{{/* The driver gets the parent of the mount points, so that it sees a volume that the host mounts later or again. */}}
{{- define "luna.driverMounts" -}}
- name: socket
  mountPath: /csi
- name: mounts
  mountPath: {{ clean .Values.mountsDirectory | quote }}
  mountPropagation: HostToContainer
- name: control-sockets
  mountPath: /run/luna
{{- end }}

{{- define "luna.hostVolumes" -}}
- name: mounts
  hostPath:
    path: {{ clean .Values.mountsDirectory | quote }}
    type: DirectoryOrCreate
- name: control-sockets
  hostPath:
    path: /run/luna
    type: DirectoryOrCreate
{{- end }}

{{/* The sidecars run as root, which owns the driver's socket. */}}
{{- define "luna.sidecar" -}}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{ toJson .Values.sidecars.resources }}
securityContext:
  runAsUser: 0
  readOnlyRootFilesystem: true
  {{- if .Values.sidecars.privileged }}
  privileged: true
  {{- else }}
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
  {{- end }}
{{- end }}

{{/* A service account, bound to the cluster role of the same name. The argument is a dictionary with "name" and "root". */}}
{{- define "luna.account" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote .name }}
  namespace: {{ quote .root.Release.Namespace }}
  labels: {{- include "luna.labels" .root | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ quote .name }}
  labels: {{- include "luna.labels" .root | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ quote .name }}
subjects:
  - kind: ServiceAccount
    name: {{ quote .name }}
    namespace: {{ quote .root.Release.Namespace }}
{{- end }}
