# Starts the run, or resumes it from its volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  template:
    spec:
      containers:
        - name: murmura
          env:
            - name: MURMURA_RUN
              value: /etc/murmura/run.toml
          volumeMounts:
            - name: run
              mountPath: /etc/murmura
              readOnly: true
      volumes:
        - name: run
          configMap:
            name: murmura-run
