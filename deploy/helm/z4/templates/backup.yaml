{{- define "z4.backupScript" }}
# A manual backup may overlap with a scheduled one.
exec 9>/backup/.lock
flock 9
rm -f /backup/z4-*.backup.part
file=/backup/z4-$(date -u +%Y%m%d-%H%M%S).backup
save() {
  z4t backup "$@"{{ if .Values.clientCertificates }} --cert /etc/z4/client.crt --key /etc/z4/client.key{{ end }}
}
save "$file" --record || failure=$?
# A cluster without a leader provides only a backup that may be old.
if [[ -v failure && ! -e $file ]]; then save "$file" --allow-stale || true; fi
# A degraded cluster cannot record the time of a backup. The job's retries must not displace older backups.
if [[ -v failure && -e $file ]]; then mv -v "$file" /backup/z4-unrecorded.backup; fi
# Only verified backups have such a name.
ls -t /backup/z4-*.backup | tail -n +{{ add1 .Values.backup.keep }} | xargs -r -d '\n' rm -v
exit "${failure:-0}"
{{- end }}

{{- define "z4.firstBackupScript" }}
# After a reinstallation, a backup of the empty cluster must not displace the one that is about to be restored.
if ls /backup/*.backup 2>/dev/null; then exit; fi
echo "waiting until a peer is ready"
until timeout 5 bash -c ": </dev/tcp/${Z4_ENDPOINT/://}" 2>/dev/null; do sleep 2; done
{{- include "z4.backupScript" . }}
{{- end }}

{{- if .Values.backup.schedule }}
{{- $name := include "z4.name" . }}
{{- $claim := include "z4.backupClaim" . }}
{{- $job := dict "root" . "name" "backup" "needs" (list "backups" "client") }}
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
    spec: {{- include "z4.job" (set $job "script" (include "z4.backupScript" .)) | nindent 6 }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels: {{- include "z4.labels" . | nindent 4 }}
  # Backups are retained when the release is uninstalled.
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storage.class }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ .Values.backup.storage.size }}}}
{{- end }}
{{- $isBound := dig "spec" "volumeName" "" (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) }}
{{- $hasScheduledRun := dig "status" "lastScheduleTime" "" (lookup "batch/v1" "CronJob" .Release.Namespace (print $name "-backup")) }}
{{- if or (not $isBound) (not $hasScheduledRun) }}
{{- $spec := include "z4.job" (set $job "script" (include "z4.firstBackupScript" .)) }}
---
# The first backup binds the claim, which `helm install --wait` waits for. A hook would run only after that wait.
apiVersion: batch/v1
kind: Job
metadata:
  # The spec of a job is immutable, and a repeated installation must not report the result of an earlier job.
  name: {{ $name }}-first-{{ print $spec .Release.Revision | sha256sum | trunc 8 }}
  labels: {{- include "z4.labels" . | nindent 4 }}
spec: {{- $spec | nindent 2 }}
{{- end }}
{{- end }}
