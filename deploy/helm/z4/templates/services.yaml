{{- $name := include "z4.name" . }}
# Routes clients to any peer that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
  annotations: {{ include "z4.strings" .Values.service.annotations }}
spec:
  selector: {{- include "z4.selector" . | nindent 4 }}
  ports:
    - {name: service, port: 6355, targetPort: service}
    - {name: mysql, port: 3306, targetPort: mysql}
---
# Gives each peer a stable DNS name before it is ready, because peers must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "z4.selector" . | nindent 4 }}
  ports:
    - {name: peers, port: 6356, targetPort: peers}
---
# Node drains evict one peer at a time, which preserves quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "z4.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "z4.selector" . | nindent 6 }}
