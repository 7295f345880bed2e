{{- $name := include "z4.name" . }}
{{- $labels := include "z4.strings" (merge (dict) .Values.prometheus.labels (include "z4.labels" . | fromYaml)) }}
{{- if .Values.prometheus.monitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{- include "z4.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # Unlike a pod's address, its name survives a restart.
      relabelings: [{action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}]
{{- end }}
{{- if .Values.prometheus.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  groups:
    - name: z4
      rules:
        {{- /* Restrict every series to this release, so that other releases neither hide nor repeat its alerts. */}}
        {{- $job := printf `job="%s/%s"` .Release.Namespace $name }}
        {{- range (first (.Files.Get "alerts.yaml" | fromYaml).groups).rules }}
        {{- if or $.Values.backup.schedule (ne .alert "Z4BackupTooOld") }}
        {{- $expr := regexReplaceAll `z4_\w+` .expr (printf "${0}{%s}" $job) | replace "}{" "," | replace `job=~".*z4.*"` $job }}
        {{- $expr = replace "26 * 3600" (printf "%v * 3600" $.Values.backup.maxAgeHours) $expr }}
        {{- list (set . "expr" $expr) | toYaml | nindent 8 }}
        {{- end }}
        {{- end }}
{{- end }}
