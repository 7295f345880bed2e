{{- /* The fields that the pods of peers and jobs have in common. */ -}}
{{- define "z4.pod" -}}
# The link variables of a service named z4 would look like settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  {{- with .Values.userId }}
  runAsUser: {{ include "z4.text" . }}
  runAsGroup: {{ include "z4.text" . }}
  fsGroup: {{ include "z4.text" . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- $fields := dict "imagePullSecrets" .Values.image.pullSecrets "serviceAccountName" (include "z4.serviceAccount" .) }}
{{- range $field, $value := merge $fields (pick .Values "nodeSelector" "tolerations" "priorityClassName") }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "z4.container" -}}
image: {{ include "z4.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* Render labels or annotations, whose values must be strings even if `--set` parsed them as numbers. */ -}}
{{- define "z4.strings" -}}
{{- $strings := dict }}
{{- range $key, $value := . }}{{ $_ := set $strings $key (include "z4.text" $value) }}{{ end }}
{{- toJson $strings }}
{{- end }}

{{- /* The environment of a peer, which must follow Z4_PEER_ID. */ -}}
{{- define "z4.settings" -}}
{{- $name := include "z4.name" . -}}
# The list is not part of the pod, so that a change of `replicas` restarts no peer.
- name: Z4_JOIN
  valueFrom: {configMapKeyRef: {name: {{ $name }}, key: join}}
# Set explicitly, because `kubectl scale` adds peers without adding them to Z4_JOIN.
- {name: Z4_PEER_ADVERTISE_ADDR, value: $(Z4_PEER_ID).{{ $name }}-peers.{{ .Release.Namespace }}.svc:6356}
{{- if .Values.secret }}
- {name: Z4_ACCESS_FILE, value: /etc/z4/access.toml}
- {name: Z4_TLS_CERT_FILE, value: /etc/z4-tls/tls.crt}
- {name: Z4_TLS_KEY_FILE, value: /etc/z4-tls/tls.key}
- {name: Z4_TLS_CA_FILE, value: /etc/z4-tls/ca.crt}
{{- if .Values.clientCertificates }}
- {name: Z4_TLS_CLIENT_AUTH, value: required}
- {name: Z4_TLS_CLIENT_CA_FILE, value: /etc/z4/client-ca.crt}
{{- end }}
# For z4t inside the pod. The certificate is valid for this name, but not for localhost.
- {name: Z4_ENDPOINT, value: $(Z4_PEER_ID).{{ $name }}-peers.{{ .Release.Namespace }}.svc:6355}
- {name: Z4_TOKEN_FILE, value: /etc/z4/admin-token}
{{- if and .Values.prometheus.monitor (not .Values.settings.Z4_METRICS_HOST) }}
- {name: Z4_METRICS_HOST, value: 0.0.0.0}
{{- end }}
{{- else }}
- {name: Z4_INSECURE, value: "true"}
{{- if not .Values.settings.Z4_HTTP_ORIGINS }}
# The service's names, which HTTP clients use.
- name: Z4_HTTP_ORIGINS
  value: "http://{{ $name }}:6355,http://{{ $name }}.{{ .Release.Namespace }}:6355,http://{{ $name }}.{{ .Release.Namespace }}.svc:6355"
{{- end }}
{{- end }}
{{- with .Values.archive.location }}
- {name: Z4_ARCHIVE_LOCATION, value: {{ . | quote }}}
{{- end }}
{{- range $setting, $value := .Values.settings }}
- {name: {{ $setting }}, value: {{ include "z4.text" $value | quote }}}
{{- end }}
{{- end }}

{{- /*
The spec of a job. The argument has the root context, the job's name and script, and what the job needs:
  backups   the volume of the backups
  client    the address of the cluster, and an administrator's credentials
  data      the volume of a peer
  former    the name of the directory for that peer's former data, in $FORMER
  settings  the settings and credentials of that peer
z4-admin replaces the placeholders.
*/ -}}
{{- define "z4.job" -}}
{{- $job := . }}
{{- $isClient := has "client" .needs }}
{{- with .root }}
{{- $name := include "z4.name" . }}
{{- $hasSecret := and .Values.secret (or $isClient (has "settings" $job.needs)) }}
{{- $labels := dict "app.kubernetes.io/name" (print "z4-" $job.name) "app.kubernetes.io/instance" .Release.Name -}}
backoffLimit: {{ ternary 3 0 $isClient }}
template:
  metadata:
    labels: {{ include "z4.strings" (merge $labels .Values.podLabels) }}
    annotations: {{ include "z4.strings" .Values.jobs.podAnnotations }}
  spec:
    restartPolicy: Never
    terminationGracePeriodSeconds: 1
    {{- include "z4.pod" . | nindent 4 }}
    affinity:
      {{- with .Values.affinity.nodeAffinity }}
      nodeAffinity: {{ toJson . }}
      {{- end }}
      # A restore mounts the backups together with the first peer's volume, so create them in the same zone.
      podAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
          {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
          - weight: 100
            podAffinityTerm:
              topologyKey: {{ . }}
              labelSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: {{ $name }}-0}}
          {{- end }}
    containers:
      - name: {{ $job.name }}
        {{- include "z4.container" . | nindent 8 }}
        command: [/bin/bash, -euc]
        args:
          - |
            {{- $job.script | trim | nindent 12 }}
        resources: {{ toJson .Values.jobs.resources }}
        {{- if has "settings" $job.needs }}
        env:
          - {name: Z4_PEER_ID, value: peer-placeholder}
          {{- include "z4.settings" . | nindent 10 }}
        {{- else if has "former" $job.needs }}
        env:
          - name: FORMER
            valueFrom: {configMapKeyRef: {name: {{ $name }}-unfinished, key: former}}
        {{- else if $isClient }}
        env:
          - {name: Z4_ENDPOINT, value: "{{ $name }}.{{ .Release.Namespace }}.svc:6355"}
          {{- if $hasSecret }}
          - {name: Z4_TOKEN_FILE, value: /etc/z4/admin-token}
          - {name: Z4_TLS_CA_FILE, value: /etc/z4-tls/ca.crt}
          {{- end }}
        {{- end }}
        volumeMounts:
          - {name: tmp, mountPath: /tmp}
          {{- if has "backups" $job.needs }}
          - {name: backups, mountPath: /backup, readOnly: {{ not $isClient }}}
          {{- end }}
          {{- if has "data" $job.needs }}
          - {name: data, mountPath: /var/lib/z4}
          {{- end }}
          {{- if $hasSecret }}
          - {name: secret, mountPath: /etc/z4, readOnly: true}
          - {name: tls, mountPath: /etc/z4-tls, readOnly: true}
          {{- end }}
    volumes:
      - {name: tmp, emptyDir: {}}
      {{- if has "backups" $job.needs }}
      - {name: backups, persistentVolumeClaim: {claimName: {{ include "z4.backupClaim" . }}}}
      {{- end }}
      {{- if has "data" $job.needs }}
      - {name: data, persistentVolumeClaim: {claimName: data-peer-placeholder}}
      {{- end }}
      {{- if $hasSecret }}
      - name: secret
        secret:
          secretName: {{ .Values.secret }}
          defaultMode: 0440
          {{- if $isClient }}
          items:
            - {key: admin-token, path: admin-token}
            {{- if .Values.clientCertificates }}
            - {key: client.crt, path: client.crt}
            - {key: client.key, path: client.key}
            {{- end }}
          {{- end }}
      - name: tls
        secret:
          secretName: {{ include "z4.tlsSecret" . }}
          defaultMode: 0440
          {{- if $isClient }}
          items: [{key: ca.crt, path: ca.crt}]
          {{- end }}
      {{- end }}
{{- end }}
{{- end }}
