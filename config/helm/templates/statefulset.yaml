{{- $name := include "actd.fullname" . }}
{{- $domain := include "actd.domain" . }}
{{- $client := .Values.auth.client }}
{{- $peer := .Values.auth.peer }}
{{- $image := .Values.image }}
{{- /* Members leave only while those that stay have a quorum, but Kubernetes would end their pods in any case. */}}
{{- $size := int .Values.replicaCount }}
{{- if lt $size (lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int) }}
{{- range $number := until $size }}
{{- $pod := printf "%s-%d" $name $number }}
{{- $found := lookup "v1" "Pod" $.Release.Namespace $pod }}
{{- $ready := false }}
{{- range dig "status" "conditions" list $found }}
{{- $ready = or $ready (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if or (not $ready) (dig "metadata" "deletionTimestamp" "" $found) }}
{{- fail (printf "cannot shrink to replicaCount=%d: the pod %s stays, but is not ready, so the cluster could lose its quorum. Wait until it is ready, or repair it first" $size $pod) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "actd.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ $name }}-headless
  # A new cluster needs all its first members at the same time. Updates still replace one pod after another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "actd.selector" . | nindent 6 }}
  # Nothing in this template may depend on replicaCount, because each change restarts all pods.
  template:
    metadata:
      labels:
        {{- include "actd.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- if or .Values.podAnnotations .Values.limits }}
      annotations:
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- with .Values.limits }}
        checksum/limits: {{ toJson . | sha256sum | quote }}
        {{- end }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "actd.serviceAccount" . }}
      # Kubernetes would add variables such as ETCD_PORT.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with $image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      {{- if .Values.affinity }}
      affinity: {{- toYaml .Values.affinity | nindent 8 }}
      {{- else }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinityPreset "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "actd.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "actd.selector" . | nindent 20 }}
          {{- end }}
      {{- end }}
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
        {{- else }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "actd.selector" . | nindent 14 }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      containers:
        - name: actd
          image: {{ with $image.registry }}{{ . }}/{{ end }}{{ $image.repository }}:{{ $image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ $image.pullPolicy }}
          command: [actd]
          env:
            - name: ETCD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: ETCD_DATA_DIR
              value: /var/lib/etcd/data
            # Join the cluster if one is running, else create it together with the other pods of this StatefulSet.
            - name: ETCD_INITIAL_CLUSTER_STATE
              value: auto
            - name: ETCD_DISCOVERY_KUBERNETES
              value: "true"
            - name: ETCD_INITIAL_CLUSTER_TOKEN
              value: {{ $name }}.{{ .Release.Namespace }}
            - name: ETCD_LISTEN_PEER_URLS
              value: {{ include "actd.peerScheme" . }}://0.0.0.0:2380
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: {{ include "actd.peerScheme" . }}://$(ETCD_NAME).{{ $domain }}:2380
            - name: ETCD_LISTEN_CLIENT_URLS
              value: {{ include "actd.clientScheme" . }}://0.0.0.0:2379
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: {{ include "actd.clientScheme" . }}://$(ETCD_NAME).{{ $domain }}:2379
            # For probes and Prometheus, which have no certificates.
            - name: ETCD_LISTEN_METRICS_URLS
              value: http://0.0.0.0:2381
            # For `kubectl exec … actdctl`.
            - name: ETCDCTL_ENDPOINTS
              value: {{ include "actd.clientScheme" . }}://127.0.0.1:2379
            {{- if .Values.auth.rbac.create }}
            - name: ETCD_AUTH_ROOT_PASSWORD_FILE
              value: /etc/actd/root/password
            - name: ETCDCTL_USER
              value: root
            - name: ETCDCTL_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "actd.passwordSecret" . }}
                  key: {{ .Values.auth.rbac.existingSecretPasswordKey }}
            {{- end }}
            {{- if $client.secureTransport }}
            - name: ETCD_CERT_FILE
              value: /etc/actd/client/{{ $client.certFilename }}
            - name: ETCD_KEY_FILE
              value: /etc/actd/client/{{ $client.certKeyFilename }}
            - name: ETCDCTL_CACERT
              value: /etc/actd/client/{{ $client.caFilename }}
            {{- if $client.enableAuthentication }}
            - name: ETCD_CLIENT_CERT_AUTH
              value: "true"
            - name: ETCD_TRUSTED_CA_FILE
              value: /etc/actd/client/{{ $client.caFilename }}
            - name: ETCDCTL_CERT
              value: /etc/actd/client/{{ $client.certFilename }}
            - name: ETCDCTL_KEY
              value: /etc/actd/client/{{ $client.certKeyFilename }}
            {{- end }}
            {{- end }}
            {{- if $peer.secureTransport }}
            - name: ETCD_PEER_CERT_FILE
              value: /etc/actd/peer/{{ $peer.certFilename }}
            - name: ETCD_PEER_KEY_FILE
              value: /etc/actd/peer/{{ $peer.certKeyFilename }}
            - name: ETCD_PEER_TRUSTED_CA_FILE
              value: /etc/actd/peer/{{ $peer.caFilename }}
            - name: ETCD_PEER_CLIENT_CERT_AUTH
              value: "true"
            # The same authority may also sign certificates of clients. They must not be accepted as members.
            - name: ETCD_PEER_CERT_ALLOWED_HOSTNAME
              value: {{ $name }}-0.{{ $domain }}
            # DNS can take a while to know the address of a new pod.
            - name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION
              value: "true"
            {{- end }}
            {{- if .Values.limits }}
            - name: ETCD_LIMITS_FILE
              value: /etc/actd/limits/limits.json
            {{- end }}
            {{- with .Values.abandonedBackup }}
            - name: ETCD_BACKUP_ABANDONED
              value: {{ quote . }}
            {{- end }}
            {{- with .Values.extraEnvVars }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # This also succeeds while a member opens its data, or waits for others.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A member is ready when it votes and answers reads. Updates wait for it.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            preStop:
              # Leaves the cluster if the StatefulSet no longer contains this pod. Does nothing if the pod will return.
              # If this hook does not run or fails, the others remove the member when it is gone, but clients may get errors.
              # On a busy node, the login can take longer than the default timeouts.
              exec:
                command: [actdctl, member, leave, --kubernetes, --dial-timeout=60s, --command-timeout=60s]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            {{- if .Values.limits }}
            - {name: limits, mountPath: /etc/actd/limits, readOnly: true}
            {{- end }}
            {{- if .Values.auth.rbac.create }}
            - {name: root, mountPath: /etc/actd/root, readOnly: true}
            {{- end }}
            {{- if $client.secureTransport }}
            - {name: client-tls, mountPath: /etc/actd/client, readOnly: true}
            {{- end }}
            {{- if $peer.secureTransport }}
            - {name: peer-tls, mountPath: /etc/actd/peer, readOnly: true}
            {{- end }}
      volumes:
        {{- if .Values.limits }}
        - name: limits
          configMap: {name: {{ $name }}-limits}
        {{- end }}
        {{- if .Values.auth.rbac.create }}
        - name: root
          secret:
            secretName: {{ include "actd.passwordSecret" . }}
            items: [{key: {{ .Values.auth.rbac.existingSecretPasswordKey }}, path: password}]
        {{- end }}
        {{- if $client.secureTransport }}
        - name: client-tls
          secret: {secretName: {{ $client.existingSecret | default (printf "%s-client-tls" $name) }}}
        {{- end }}
        {{- if $peer.secureTransport }}
        - name: peer-tls
          secret: {secretName: {{ $peer.existingSecret | default (printf "%s-peer-tls" $name) }}}
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  # Volumes stay when the release is uninstalled or has fewer members.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
