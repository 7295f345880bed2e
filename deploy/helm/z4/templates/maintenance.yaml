{{- define "z4.script.list" }}
cd /backup
ls -lhtr --time-style=long-iso -- *.backup 2>/dev/null || echo "no backups found"
{{- end }}

{{- define "z4.script.verify" }}
z4t backup verify /backup/file-placeholder
{{- end }}

{{- define "z4.script.reset" }}
cd /var/lib/z4
former=$(mktemp -d "before-$(date -u +%Y%m%d-%H%M%S)-XXX")
find . -maxdepth 1 \( -name db -o -name peer \) -exec mv -vt "$former" {} +
sync -f .
{{- end }}

{{- define "z4.script.restore" }}
# The existing data stays in place until the backup has been unpacked.
new=/var/lib/z4/restoring
rm -rf $new
z4 restore /backup/file-placeholder --db-data-dir $new/db --peer-data-dir $new/peer flags-placeholder >/tmp/result
# z4-admin does not restart the peers if the job fails after this message.
echo "replacing the data"
{{- include "z4.script.reset" . }}
mv $new/db $new/peer .
rmdir $new
sync -f .
head -n 1 /tmp/result
{{- end }}

{{- define "z4.script.recover" }}
z4 recover flags-placeholder
{{- end }}

{{- range $job, $needs := dict "list" "backups" "verify" "backups" "restore" "backups data" "reset" "data" "recover" "data settings" }}
---
# A template from which z4-admin creates jobs. It is part of the release, so that it matches the installed peers.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "z4.name" $ }}-{{ $job }}
  labels: {{- include "z4.labels" $ | nindent 4 }}
spec:
  suspend: true
  schedule: "@yearly"
  jobTemplate:
    {{- $script := include (print "z4.script." $job) $ }}
    spec: {{- include "z4.job" (dict "root" $ "name" $job "needs" (splitList " " $needs) "script" $script) | nindent 6 }}
{{- end }}
