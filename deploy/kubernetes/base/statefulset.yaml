# Each pod has its own volume, because a node's identity must outlive the pod.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
  labels:
    app.kubernetes.io/name: murmura
spec:
  serviceName: murmura
  replicas: 2
  # Nodes start in parallel, and are updated one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: murmura
  template:
    metadata:
      labels:
        app.kubernetes.io/name: murmura
    spec:
      # SIGTERM drains, so there is no preStop: drain_s, then time to write tens of GB. A pod exits as soon as it is done.
      terminationGracePeriodSeconds: 600
      # A Service named murmura would set MURMURA_ variables.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # `Always` would make the identity key group-readable at each start, and the node would reject it.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: murmura
          image: murmura:0.13.0
          args: ["run"]
          env:
            - name: MURMURA_LISTEN
              value: /ip4/0.0.0.0/tcp/4001
            # Subdirectories, because root owns the volumes and the node requires private directories.
            - name: MURMURA_STATE_DIR
              value: /var/lib/murmura/node
            - name: MURMURA_RUNTIME_DIR
              value: /run/murmura/node
            # The pod's address, and loopback for `kubectl port-forward`. In an IPv6-only cluster, use [::]:4002.
            - name: MURMURA_HTTP_LISTEN
              value: 0.0.0.0:4002
            - name: MURMURA_DRAIN_S
              value: "20"
            - name: MURMURA_NICE
              value: "0"
            - name: MURMURA_LOG_FORMAT
              value: json
          ports:
            - name: peers
              containerPort: 4001
              protocol: TCP
            - name: http
              containerPort: 4002
              protocol: TCP
          # Startup: the identity and sockets are up. Peers and torch come later.
          # It takes seconds, unless the node first downloads its `model` from the Hub.
          startupProbe:
            httpGet:
              path: /startupz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # Liveness: the event loop responds and no computation hangs. A node that waits for peers is live.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          # Readiness: this node participates. It ignores the run's health, so that a stalled run cannot block a rollout.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Enough to tune all weights of a 135M model. `murmura plan` forecasts the needs of another run.
          resources:
            requests:
              cpu: "1"
              memory: 6Gi
            # No CPU limit: the request sets its share, and throttling this node would delay its peers.
            # The node restarts its transport at a quarter of the memory limit, and at 1 GiB at most.
            limits:
              memory: 8Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: state
              mountPath: /var/lib/murmura
            - name: runtime
              mountPath: /run/murmura
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: runtime
          emptyDir:
            medium: Memory
            sizeLimit: 16Mi
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 20Gi
