{{- if .Values.restore }}
{{- $name := include "z4.name" . }}
# Restores a backup into the first peer's volume. Stop all peers first: see docs/how-to/deploy-as-a-service.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: z4-restore, app.kubernetes.io/instance: {{ .Release.Name }}}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext: {{- include "z4.podSecurity" . | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: restore
          image: {{ include "z4.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{- include "z4.containerSecurity" . | nindent 12 }}
          command: [/bin/bash, -ec]
          args:
            # The existing data is moved aside, and must be deleted manually.
            - |
              z4t backup verify /backup/{{ .Values.restore }}
              former=/var/lib/z4/before-$(date +%s)
              mkdir "$former"
              for each in db peer; do
                if [ -e "/var/lib/z4/$each" ]; then mv "/var/lib/z4/$each" "$former"; fi
              done
              z4 restore /backup/{{ .Values.restore }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/z4}
            - {name: backups, mountPath: /backup, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-0}
        - name: backups
          persistentVolumeClaim: {claimName: {{ $name }}-backups}
{{- end }}
