{{- $name := include "z4.name" . }}
{{- if .Values.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "z4.serviceAccount" . }}
  labels: {{- include "z4.labels" . | nindent 4 }}
  annotations: {{ include "z4.strings" .Values.serviceAccount.annotations }}
{{- end }}
{{- if .Values.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  secretName: {{ include "z4.tlsSecret" . }}
  issuerRef: {{ toJson .Values.certManager.issuerRef }}
  commonName: {{ $name }}
  # Peers also present the certificate when they connect to each other.
  usages: [digital signature, key encipherment, server auth, client auth]
  dnsNames:
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - "*.{{ $name }}-peers.{{ .Release.Namespace }}.svc"
    {{- range .Values.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "z4.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 6355}, {port: 3306}, {port: 2112}]
    - ports: [{port: 6356}]
      from:
        - podSelector:
            matchLabels: {{- include "z4.selector" . | nindent 14 }}
        {{- range .Values.networkPolicy.extraPeers }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
