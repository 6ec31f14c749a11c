# Drain one node at a time, so that the others can fetch its state.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: murmura
  labels:
    app.kubernetes.io/name: murmura
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: murmura
