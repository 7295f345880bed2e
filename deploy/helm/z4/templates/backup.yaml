{{- if .Values.backup.schedule }}
{{- $name := include "z4.name" . }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  labels: {{- include "z4.labels" . | nindent 4 }}
  # Backups are retained when the release is uninstalled.
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storage.class }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ .Values.backup.storage.size }}}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  # A hung backup must not block later ones.
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {app.kubernetes.io/name: z4-backup, app.kubernetes.io/instance: {{ .Release.Name }}}
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext: {{- include "z4.podSecurity" . | nindent 12 }}
          {{- with .Values.image.pullSecrets }}
          imagePullSecrets: {{- toYaml . | nindent 12 }}
          {{- end }}
          containers:
            - name: backup
              image: {{ include "z4.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              securityContext: {{- include "z4.containerSecurity" . | nindent 16 }}
              command: [/bin/bash, -ec]
              args:
                # Keep last week's file until the new backup has been verified.
                - |
                  file=/backup/z4-$(date +%a).backup
                  z4t backup "$file.new"{{ if .Values.clientCertificates }} --cert /etc/z4/client.crt --key /etc/z4/client.key{{ end }}
                  z4t backup verify "$file.new"
                  mv "$file.new" "$file"
              env:
                - {name: Z4_ENDPOINT, value: "{{ $name }}.{{ .Release.Namespace }}.svc:6355"}
                {{- if .Values.secret }}
                - {name: Z4_TOKEN_FILE, value: /etc/z4/admin-token}
                - {name: Z4_TLS_CA_FILE, value: /etc/z4/ca.crt}
                {{- end }}
              volumeMounts:
                - {name: backups, mountPath: /backup}
                {{- if .Values.secret }}
                - {name: secret, mountPath: /etc/z4, readOnly: true}
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ $name }}-backups}
            {{- if .Values.secret }}
            - name: secret
              secret:
                secretName: {{ .Values.secret }}
                defaultMode: 0440
                items:
                  - {key: admin-token, path: admin-token}
                  - {key: ca.crt, path: ca.crt}
                  {{- if .Values.clientCertificates }}
                  - {key: client.crt, path: client.crt}
                  - {key: client.key, path: client.key}
                  {{- end }}
            {{- end }}
{{- end }}
