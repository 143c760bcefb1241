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
  # Run `dccache fleet add --all` after you raise this, and `dccache fleet remove --all` before you lower it.
  replicas: 3
  # A new fleet is ready only when all its servers answer.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: cache}}
  template:
    metadata: {labels: {app: cache}}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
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
          image: valkey/valkey:9.1.1
          command: [sh, /etc/dccache/start-server.sh, --bind, $(POD_IP)]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: CACHE_PASSWORD, valueFrom: {secretKeyRef: {name: cache, key: password}}}
            - {name: CACHE_SECOND_PASSWORD, valueFrom: {secretKeyRef: {name: cache, key: second-password, optional: true}}}
          # Outlasts the repair container's hook, which scans this server.
          lifecycle: {preStop: {exec: {command: [sleep, "30"]}}}
          volumeMounts: [{name: configuration, mountPath: /etc/dccache}]
          livenessProbe: {tcpSocket: {port: 6379}, failureThreshold: 6}
          resources: {requests: {cpu: 500m, memory: 2048Mi}, limits: {memory: 2048Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        - name: repair
          image: dccache
          command: [dccache, fleet, repair, --watch, --all]
          args: [--host, $(POD_IP), --port, "9120", --ready-for, $(OWN_SERVER)]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: OWN_SERVER, value: "valkey://$(POD_NAME).cache.$(POD_NAMESPACE).svc.cluster.local"}
            - {name: CACHE_PASSWORD, valueFrom: {secretKeyRef: {name: cache, key: password}}}
            - {name: DCCACHE_PREFIX, value: "shop:"}
            # Use these full names in the application too: the servers store them for all clients.
            - name: DCCACHE_SERVERS
              value: >-
                valkey://app:$(CACHE_PASSWORD)@cache-0.cache.$(POD_NAMESPACE).svc.cluster.local?zone=a
                valkey://app:$(CACHE_PASSWORD)@cache-1.cache.$(POD_NAMESPACE).svc.cluster.local?zone=b
                valkey://app:$(CACHE_PASSWORD)@cache-2.cache.$(POD_NAMESPACE).svc.cluster.local?zone=c
          ports: [{name: metrics, containerPort: 9120}]
          # The other replicas take over this server's locks and counters.
          lifecycle: {preStop: {exec: {command: [sh, -c, 'dccache fleet step-back "$OWN_SERVER" --all']}}}
          readinessProbe:
            httpGet: {path: /readyz, port: 9120}
            # A new pod has a new address, and DNS caches the old one for 30 s. Clients must find it before the next
            # pod stops. minReadySeconds would hold back neither a drain, nor a rollout before Kubernetes 1.34.
            initialDelaySeconds: 35
            periodSeconds: 2
            timeoutSeconds: 10
            successThreshold: 3
            failureThreshold: 1
          # A repair holds a few copies of one value, which can have a quarter of maxmemory.
          resources: {requests: {cpu: 100m, memory: 400Mi}, limits: {memory: 1024Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
