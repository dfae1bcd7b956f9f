apiVersion: v2
name: coracle
description: A replicated key-value store for gRPC, etcd and Redis clients
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.25.0-0"
keywords: [raft, key-value, etcd, redis]
