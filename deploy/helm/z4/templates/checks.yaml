{{- /* Rejects invalid values, and changes that a rolling update cannot apply. This file renders nothing. */ -}}
{{- $name := include "z4.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $admin := printf "z4-admin -n %s%s" $namespace (ternary "" (print " -r " .Release.Name) (eq $name "z4")) }}

{{- /* The name of a CronJob has at most 52 characters, and the longest suffix has 8. */ -}}
{{- if gt (len $name) 44 }}
{{- fail (printf "the release name is too long: %s has %d characters, but the names of its jobs allow only 44" $name (len $name)) }}
{{- end }}
{{- if not (or .Values.secret .Values.insecure) }}
{{- fail "credentials are required: pass `--set secret=NAME` (see docs/how-to/deploy-on-kubernetes.md), or `--set insecure=true` to evaluate z4 without authentication" }}
{{- end }}
{{- if and (or .Values.clientCertificates .Values.certManager.issuerRef) (not .Values.secret) }}
{{- fail "clientCertificates and certManager require a secret: add `--set secret=NAME`" }}
{{- end }}
{{- if .Values.restore }}
{{- fail (printf "the value `restore` was removed: run `%s restore FILE`" $admin) }}
{{- end }}
{{- range $field, $value := dict "replicas" .Values.replicas "backup.keep" .Values.backup.keep "backup.maxAgeHours" .Values.backup.maxAgeHours }}
{{- if not (regexMatch "^[1-9][0-9]*$" (toString $value)) }}
{{- fail (printf "invalid %s %v: use a whole number of at least 1" $field $value) }}
{{- end }}
{{- end }}
{{- if eq (toString .Values.userId) "0" }}
{{- fail "invalid userId 0: the pods must not run as root. Use another ID, or an empty string for one that the platform assigns" }}
{{- end }}
{{- range keys .Values.settings }}
{{- if regexMatch "^Z4_(PEER_.*|JOIN|BOOTSTRAP_CLUSTER|DB_DATA_DIR|.*_PORT|INSECURE|ACCESS_FILE|TLS_(CERT|KEY|CA)_FILE)$" . }}
{{- fail (printf "cannot set settings.%s, because the chart manages the peers' addresses, directories and credentials: remove it" .) }}
{{- end }}
{{- end }}

{{- /* The remaining checks read the cluster, so `helm template` skips them. */ -}}
{{- if lookup "v1" "ConfigMap" $namespace (print $name "-lock") }}
{{- fail (printf "cannot change the release while z4-admin is running. If it was killed, run `kubectl -n %s delete configmap %s-lock`" $namespace $name) }}
{{- end }}

{{- $replicas := int .Values.replicas }}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name $replicas) }}
{{- fail (printf "cannot set replicas to %d, because %s-%d has a volume and may still count toward the quorum. Keep the previous number, or first run `%s shrink %d`" $replicas $name $replicas $admin $replicas) }}
{{- end }}

{{- $secrets := list .Values.secret (include "z4.tlsSecret" .) | compact | uniq }}
{{- range until $replicas }}
{{- with lookup "v1" "Pod" $namespace (printf "%s-%d" $name .) }}
{{- $mounted := list }}
{{- range .spec.volumes }}
{{- if has .name (list "secret" "tls") }}{{ $mounted = append $mounted .secret.secretName | uniq }}{{ end }}
{{- end }}
{{- if ne (sortAlpha $mounted | join ",") (sortAlpha $secrets | join ",") }}
{{- fail (printf "cannot change the peers' secrets from %v to %v one peer at a time, because peers with different credentials cannot connect. Run `%s stop`, and repeat this command. To avoid downtime, rotate the contents of the existing secret instead" $mounted $secrets $admin) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The annotation has the size as it was written, whereas Kubernetes normalizes the one in the claim template. */ -}}
{{- with dig "metadata" "annotations" "z4/storage" "" (lookup "apps/v1" "StatefulSet" $namespace $name) }}
{{- $installed := split " " . }}
{{- if ne $installed._1 $.Values.storage.class }}
{{- fail "cannot change storage.class, because volumes cannot move. Install a new release, and restore a backup into it" }}
{{- else if ne $installed._0 (toString $.Values.storage.size) }}
{{- fail (printf "cannot change storage.size from %s directly. Keep that size in your values or, to enlarge the volumes, run `%s resize %v` and repeat this command" $installed._0 $admin $.Values.storage.size) }}
{{- end }}
{{- end }}
