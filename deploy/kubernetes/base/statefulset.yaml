# Each pod is a node with an identity of its own, which must survive it: hence a volume each.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
  labels:
    app.kubernetes.io/name: murmura
spec:
  serviceName: murmura
  replicas: 2
  # Nodes need no order; they come up together and go one by one.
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
        # Always would open the identity to the group at each start, and the node refuses such a one.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: murmura
          image: murmura:0.2.0
          args: ["run"]
          env:
            - name: MURMURA_LISTEN
              value: /ip4/0.0.0.0/tcp/4001
            # Folders in the volumes, which belong to root; the node wants its own closed to all others.
            - name: MURMURA_STATE_DIR
              value: /var/lib/murmura/node
            - name: MURMURA_RUNTIME_DIR
              value: /run/murmura/node
            # The pod's address, and its loopback for `kubectl port-forward`. Where pods have IPv6 alone: [::]:4002.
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
          # Started: local things are up. Peers, and torch, come later.
          startupProbe:
            httpGet:
              path: /startupz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 24
          # Alive: the event loop answers, and no computation hangs. A node that waits for others is alive.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 3
          # Ready: this node takes part. It does not ask how the run is: one that stands still must not stall a rollout.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            requests:
              cpu: "1"
              memory: 2Gi
            # No limit of cpu: the node is nice by its share, and waiting would make its peers wait.
            limits:
              memory: 4Gi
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
