apiVersion: v2
name: z4
description: A distributed database for tasks that you can query with any MySQL client
type: application
version: 0.13.0
appVersion: "0.13.0"
kubeVersion: ">=1.25.0-0"
