# A headless service: peers dial a specific node, so pods need DNS names but no load balancing.
apiVersion: v1
kind: Service
metadata:
  name: murmura
  labels:
    app.kubernetes.io/name: murmura
spec:
  clusterIP: None
  # A node that is not ready may be waiting for the peers that are resolving its name.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: murmura
  ports:
    - name: peers
      port: 4001
      protocol: TCP
