{{- define "z4.name" -}}
{{ if contains "z4" .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-z4{{ end }}
{{- end }}

{{- define "z4.selector" -}}
app.kubernetes.io/name: z4
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "z4.labels" -}}
{{ include "z4.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- /* Render a value as written. Helm would otherwise format a large number as 2e+09. */ -}}
{{- define "z4.text" -}}
{{ ternary . (toJson .) (kindIs "string" .) }}
{{- end }}

{{- define "z4.image" -}}
{{ .Values.image.repository }}:{{ include "z4.text" (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}

{{- /* The addresses of all peers, for Z4_JOIN. */ -}}
{{- define "z4.join" -}}
{{- $addresses := list }}
{{- range until (int .Values.replicas) }}
{{- $addresses = append $addresses (printf "%s-%d.%s-peers.%s.svc:6356" (include "z4.name" $) . (include "z4.name" $) $.Release.Namespace) }}
{{- end }}
{{- join "," $addresses }}
{{- end }}

{{- /* The kubelet cannot present a client certificate, so it then probes the metrics port from inside the pod. */ -}}
{{- define "z4.probe" -}}
{{- $values := (first .).Values -}}
{{- if $values.clientCertificates -}}
exec:
  command:
    - /bin/bash
    - -c
    - exec 3<>/dev/tcp/127.0.0.1/2112 && printf 'GET {{ last . }} HTTP/1.0\r\n\r\n' >&3 && read -r _ status _ <&3 && test "$status" = 200
{{- else -}}
httpGet: {path: {{ last . }}, port: service, scheme: {{ ternary "HTTPS" "HTTP" (ne $values.secret "") }}}
{{- end -}}
{{- end }}

{{- define "z4.backupClaim" -}}
{{ .Values.backup.existingClaim | default (printf "%s-backups" (include "z4.name" .)) }}
{{- end }}

{{- /* The Secret that contains tls.crt, tls.key and ca.crt. */ -}}
{{- define "z4.tlsSecret" -}}
{{ if .Values.certManager.issuerRef }}{{ include "z4.name" . }}-tls{{ else }}{{ .Values.secret }}{{ end }}
{{- end }}

{{- define "z4.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary "" (include "z4.name" .) (empty .Values.serviceAccount.create)) }}
{{- end }}
