# Preemptible machines with a notice of 30 s or less, of which GKE gives pods 15 s. Adapt the label and taint to your cluster.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  template:
    spec:
      # The platform would not honour a longer period.
      terminationGracePeriodSeconds: 15
      nodeSelector:
        murmura/spot: "true"
      tolerations:
        - key: murmura/spot
          operator: Exists
          effect: NoSchedule
      containers:
        - name: murmura
          env:
            - name: MURMURA_DRAIN_S
              value: "5"
