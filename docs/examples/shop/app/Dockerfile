FROM docker.io/library/python:3
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt && install -d -o nobody /uploads
COPY app.py .
USER nobody
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "--threads", "8", "app:app"]
