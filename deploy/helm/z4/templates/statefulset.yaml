{{- if not (or .Values.secret .Values.insecure) }}
{{- fail "credentials are required: pass `--set secret=NAME` (see docs/how-to/deploy-as-a-service.md), or `--set insecure=true` to evaluate z4 without authentication" }}
{{- end }}
{{- if and .Values.clientCertificates (not .Values.secret) }}
{{- fail "clientCertificates requires a secret: add `--set secret=NAME`" }}
{{- end }}
{{- $name := include "z4.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # Forming the cluster requires all peers. A rolling update still waits for each peer to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "z4.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "z4.selector" . | nindent 8 }}
    spec:
      # The link variables of a service named z4 would look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext: {{- include "z4.podSecurity" . | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "z4.selector" . | nindent 14 }}
      containers:
        - name: z4
          image: {{ include "z4.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{- include "z4.containerSecurity" . | nindent 12 }}
          env:
            - name: Z4_PEER_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: Z4_JOIN, value: {{ include "z4.join" . | quote }}}
            # Set explicitly, because `kubectl scale` adds peers without adding them to Z4_JOIN.
            - {name: Z4_PEER_ADVERTISE_ADDR, value: $(Z4_PEER_ID).{{ $name }}-peers.{{ .Release.Namespace }}.svc:6356}
            {{- if .Values.secret }}
            - {name: Z4_ACCESS_FILE, value: /etc/z4/access.toml}
            - {name: Z4_TLS_CERT_FILE, value: /etc/z4/tls.crt}
            - {name: Z4_TLS_KEY_FILE, value: /etc/z4/tls.key}
            - {name: Z4_TLS_CA_FILE, value: /etc/z4/ca.crt}
            {{- if .Values.clientCertificates }}
            - {name: Z4_TLS_CLIENT_AUTH, value: required}
            - {name: Z4_TLS_CLIENT_CA_FILE, value: /etc/z4/client-ca.crt}
            {{- end }}
            # For z4t inside the pod. The certificate is valid for this name, but not for localhost.
            - {name: Z4_ENDPOINT, value: $(Z4_PEER_ID).{{ $name }}-peers.{{ .Release.Namespace }}.svc:6355}
            - {name: Z4_TOKEN_FILE, value: /etc/z4/admin-token}
            {{- if .Values.prometheus.monitor }}
            - {name: Z4_METRICS_HOST, value: 0.0.0.0}
            {{- end }}
            {{- else }}
            - {name: Z4_INSECURE, value: "true"}
            # The service's names, which HTTP clients use.
            - name: Z4_HTTP_ORIGINS
              value: "http://{{ $name }}:6355,http://{{ $name }}.{{ .Release.Namespace }}:6355,http://{{ $name }}.{{ .Release.Namespace }}.svc:6355"
            {{- end }}
            {{- with .Values.archive.location }}
            - {name: Z4_ARCHIVE_LOCATION, value: {{ . | quote }}}
            {{- end }}
            {{- range $setting, $value := .Values.settings }}
            - {name: {{ $setting }}, value: {{ include "z4.text" $value | quote }}}
            {{- end }}
          {{- with .Values.archive.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          ports:
            - {name: service, containerPort: 6355}
            - {name: peers, containerPort: 6356}
            - {name: mysql, containerPort: 3306}
            - {name: metrics, containerPort: 2112}
          livenessProbe:
            {{- include "z4.probe" (list . "/livez") | nindent 12 }}
            initialDelaySeconds: 10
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
            {{- end }}
            {{- if .Values.archive.existingClaim }}
            - {name: archive, mountPath: /var/archive, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.secret }}
        - name: secret
          secret: {secretName: {{ .Values.secret }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.archive.existingClaim }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ . | quote }}, readOnly: true}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
