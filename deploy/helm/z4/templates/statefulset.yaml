{{- $name := include "z4.name" . }}
{{- $selector := include "z4.selector" . | fromYaml }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
data:
  join: {{ include "z4.join" . | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
  annotations: {z4/storage: "{{ .Values.storage.size }} {{ .Values.storage.class }}"}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # Forming the cluster requires all peers. A rolling update still waits for each peer to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "z4.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "z4.strings" (merge (dict) $selector .Values.podLabels) }}
      annotations: {{ include "z4.strings" .Values.podAnnotations }}
    spec:
      {{- include "z4.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default (dict "matchLabels" $selector)) | toJson }}
        {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ toJson $selector }}}}
        {{- end }}
      containers:
        - name: z4
          {{- include "z4.container" . | nindent 10 }}
          # The pod checks this itself, because a rollback or a GitOps controller bypasses the chart's checks.
          command: [/bin/bash, -c]
          args:
            - |
              [ -n "$UNFINISHED" ] || exec z4 server
              echo 'cannot start a mix of old and new data: repeat the unfinished restore or recovery, or run `z4-admin abandon`' >&2
              exit 1
          env:
            - name: UNFINISHED
              valueFrom: {configMapKeyRef: {name: {{ $name }}-unfinished, key: former, optional: true}}
            - name: Z4_PEER_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "z4.settings" . | nindent 12 }}
          {{- with .Values.archive.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          ports:
            - {name: service, containerPort: 6355}
            - {name: peers, containerPort: 6356}
            - {name: mysql, containerPort: 3306}
            - {name: metrics, containerPort: 2112}
          # A peer that is short of CPU can take minutes to open its ports.
          startupProbe:
            {{- include "z4.probe" (list . "/livez") | nindent 12 }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            {{- include "z4.probe" (list . "/livez") | nindent 12 }}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- include "z4.probe" (list . "/readyz") | nindent 12 }}
            periodSeconds: 5
            timeoutSeconds: 3
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/z4}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.secret }}
            - {name: secret, mountPath: /etc/z4, readOnly: true}
            - {name: tls, mountPath: /etc/z4-tls, readOnly: true}
            {{- end }}
            {{- if .Values.archive.existingClaim }}
            - {name: archive, mountPath: /var/archive, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.secret }}
        - name: secret
          secret: {secretName: {{ .Values.secret }}, defaultMode: 0440}
        - name: tls
          secret: {secretName: {{ include "z4.tlsSecret" . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.archive.existingClaim }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ . | quote }}, readOnly: true}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
