# Spread the pods, so that a machine failure costs only one node.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  template:
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: murmura
