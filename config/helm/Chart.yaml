apiVersion: v2
name: actd
description: A distributed, strongly consistent key-value store that speaks etcd's API
type: application
# .ci/packages/chart replaces both versions. The second one is the tag of the image.
version: 0.6.0
appVersion: 3.7.5-actd0.6.0
kubeVersion: ">=1.23.0-0"
keywords: [actd, etcd, key-value, raft]
annotations:
  licenses: Apache-2.0
