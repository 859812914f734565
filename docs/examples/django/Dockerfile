FROM python:3.11-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt
COPY shop shop
ENV DJANGO_SETTINGS_MODULE=shop.settings PYTHONUNBUFFERED=1
RUN python3 -m django collectstatic --no-input
USER 1000
CMD ["python3", "-m", "gunicorn", "--bind=0.0.0.0:8000", "--workers=2", "--preload", "shop.wsgi"]
