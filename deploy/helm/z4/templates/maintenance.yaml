{{- define "z4.script.list" }}
cd /backup
ls -lhtr --time-style=long-iso -- *.backup 2>/dev/null || echo "no backups found"
{{- end }}

{{- define "z4.script.verify" }}
z4t backup verify /backup/file-placeholder
{{- end }}

{{- /*
The next three scripts can be interrupted at any point, and then run in any order. $FORMER.part holds the former data
while it is being moved. Once $FORMER exists, it holds all of that data, and db and peer can only be a restored copy.
*/ -}}
{{- define "z4.script.reset" }}
cd /var/lib/z4
if [ ! -d "$FORMER" ]; then
  mkdir -p "$FORMER.part"
  find . -maxdepth 1 \( -name db -o -name peer \) -exec mv -t "$FORMER.part" {} +
  sync -f .
  mv "$FORMER.part" "$FORMER"
fi
rm -rf db peer
sync -f .
echo "the former data is in $PWD/$FORMER"
{{- end }}

{{- define "z4.script.restore" }}
cd /var/lib/z4
# The former data stays in place until the backup has been unpacked, but the copy of an earlier attempt does not.
[ ! -d "$FORMER" ] || rm -rf db peer
new=$PWD/restoring
rm -rf "$new"
result=$(z4 restore /backup/file-placeholder --db-data-dir "$new/db" --peer-data-dir "$new/peer" flags-placeholder)
# z4-admin does not restart the peers if the job fails after this message.
echo "replacing the data"
{{- include "z4.script.reset" . }}
mv "$new/db" "$new/peer" .
rmdir "$new"
sync -f .
head -n 1 <<<"$result"
{{- end }}

{{- define "z4.script.abandon" }}
cd /var/lib/z4
rm -rf restoring
if [ -d "$FORMER" ]; then
  rm -rf db peer
  sync -f .
  mv "$FORMER" "$FORMER.part"
fi
if [ -d "$FORMER.part" ]; then
  find "$FORMER.part" -mindepth 1 -maxdepth 1 -exec mv -t . {} +
  rmdir "$FORMER.part"
fi
sync -f .
echo "the former data is in place"
{{- end }}

{{- define "z4.script.recover" }}
z4 recover flags-placeholder
{{- end }}

{{- range $job, $needs := dict "list" "backups" "verify" "backups" "restore" "backups data former" "reset" "data former" "abandon" "data former" "recover" "data settings" }}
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
