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
            - name: CUDA_CACHE_PATH
              value: /tmp/cuda
          resources:
            requests:
              cpu: "2"
              memory: 8Gi
            limits:
              memory: 16Gi
              nvidia.com/gpu: "1"
