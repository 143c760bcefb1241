# Applied through kustomization.yaml. The pods wait for the Secret `cache`, with the key `password`.
apiVersion: v1
kind: Namespace
metadata:
  name: dccache
  labels: {pod-security.kubernetes.io/enforce: restricted, pod-security.kubernetes.io/warn: restricted}
---
# Clients connect to each pod by its name. Never put the servers behind one address.
apiVersion: v1
kind: Service
metadata: {name: cache}
spec:
  clusterIP: None
  # A server must be reachable to be refilled.
  publishNotReadyAddresses: true
  selector: {app: cache}
  ports: [{name: valkey, port: 6379}, {name: metrics, port: 9120}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: cache}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: cache}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: cache}
spec:
  serviceName: cache
  # Run `dccache fleet add` after you raise this, and `dccache fleet remove` before you lower it.
  replicas: 3
  # A new fleet is ready only when all its servers answer.
  podManagementPolicy: Parallel
  # A new pod has a new address, and DNS caches the old one for 30 s. Clients must find it before the next pod stops.
  minReadySeconds: 35
  selector: {matchLabels: {app: cache}}
  template:
    metadata: {labels: {app: cache}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 999, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: cache}}}
          # Each pod is a zone of the fleet. Two pods that share a zone of the cluster can fail together.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {matchLabels: {app: cache}}}
      volumes:
        - {name: configuration, configMap: {name: cache}}
      containers:
        - name: server
          image: valkey/valkey:9.1.0
          command: [sh, /etc/dccache/start-server.sh, --bind, $(POD_IP)]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: CACHE_PASSWORD, valueFrom: {secretKeyRef: {name: cache, key: password}}}
          volumeMounts: [{name: configuration, mountPath: /etc/dccache}]
          livenessProbe: {tcpSocket: {port: 6379}, failureThreshold: 6}
          resources: {requests: {cpu: 500m, memory: 1400Mi}, limits: {memory: 1400Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        - name: repair
          image: dccache
          command: [dccache, fleet, repair, --watch]
          args: [--host, $(POD_IP), --port, "9120", --ready-for, "valkey://$(POD_NAME).cache.dccache.svc.cluster.local"]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: CACHE_PASSWORD, valueFrom: {secretKeyRef: {name: cache, key: password}}}
            - {name: DCCACHE_PREFIX, value: "shop:"}
            # Use these full names in the application too: the servers store them for all clients.
            - name: DCCACHE_SERVERS
              value: >-
                valkey://app:$(CACHE_PASSWORD)@cache-0.cache.dccache.svc.cluster.local?zone=a
                valkey://app:$(CACHE_PASSWORD)@cache-1.cache.dccache.svc.cluster.local?zone=b
                valkey://app:$(CACHE_PASSWORD)@cache-2.cache.dccache.svc.cluster.local?zone=c
          ports: [{name: metrics, containerPort: 9120}]
          readinessProbe: {httpGet: {path: /readyz, port: 9120}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 1}
          resources: {requests: {cpu: 100m, memory: 400Mi}, limits: {memory: 400Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
