# One NVIDIA GPU per node; the cluster's device plugin and container runtime bring the driver.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  template:
    spec:
      tolerations:
        - key: nvidia.com/gpu
          operator: Exists
          effect: NoSchedule
      containers:
        - name: murmura
          env:
            # With `auto`, a pod that finds no driver would train on its CPU.
            - name: MURMURA_DEVICE
              value: cuda
            - name: CUDA_CACHE_PATH
              value: /tmp/cuda
          resources:
            requests:
              cpu: "2"
              memory: 24Gi
            limits:
              memory: 48Gi
              nvidia.com/gpu: "1"
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 200Gi
